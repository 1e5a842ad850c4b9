//! GlueSQL's tables as keys of a transaction.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt::Display;

use futures_lite::future::block_on;
use gluesql_core::data::{Key, Schema, Value};
use gluesql_core::error::{AlterTableError, Error, Result, ValidateError};
use gluesql_core::store::{self, AlterTable, RowIter, Store, StoreMut};
use logdrive_txn::{Database, Outcome, Transaction};
use postcard::{from_bytes, to_allocvec};

use crate::keys::{Span, join, sortable, under};

/// How many rows a scan fetches at a time.
const PAGE_ROWS: usize = 256;

/// A stored row: its primary key, its values, and the keys of its index entries.
type Record = (Key, Vec<Value>, Vec<Vec<u8>>);

/// One client's access to one SQL database. It caches nothing, so even a change of schema is an ordinary transaction.
pub struct Storage {
    /// GlueSQL's own tests expect that `x > 1` finds NULL in an index. SQL does not, so only they set this.
    pub null_is_greater: bool,
    pub(crate) database: Database,
    pub(crate) open: Option<Transaction>,
    /// The latest error of a transaction. GlueSQL passes on only its text.
    pub(crate) failure: Cell<Option<logdrive_txn::Error>>,
    name: String,
    appended: u64,
}

impl Storage {
    /// SQL databases with different names share nothing.
    pub fn new(database: Database, name: &str) -> Storage {
        let (name, failure) = (name.to_owned(), Cell::default());
        Storage { null_is_greater: false, database, open: None, failure, name, appended: 0 }
    }

    pub(crate) fn key(&self, parts: &[&str]) -> Vec<u8> {
        parts.iter().fold(join(Vec::new(), &self.name), join)
    }

    fn row_key(&self, table: &str, key: &Key) -> Result<Vec<u8>> {
        Ok(join(self.key(&["row", table]), sortable(key)?))
    }

    /// Reads in the open transaction, or else in a new snapshot.
    fn read<T>(&self, call: impl AsyncFnOnce(&Transaction) -> Result<T, logdrive_txn::Error>) -> Result<T> {
        let result = block_on(async {
            match &self.open {
                Some(transaction) => call(transaction).await,
                None => call(&self.database.begin().await?).await,
            }
        });
        result.inspect_err(|error| self.failure.set(Some(error.clone()))).map_err(failed)
    }

    fn writer(&self) -> Result<&Transaction> {
        self.open.as_ref().ok_or_else(|| failed("a write needs a transaction"))
    }

    /// The values in a span. Only the pages that are taken count as read.
    pub(crate) fn pages(&self, mut span: Span, ascends: bool) -> impl Iterator<Item = Result<Vec<Vec<u8>>>> {
        std::iter::from_fn(move || {
            let Span { start, end } = Some(std::mem::take(&mut span)).filter(|span| !span.is_empty())?;
            let page = self.read(async |transaction| match ascends {
                true => transaction.scan(&start, Some(&end), PAGE_ROWS).await,
                false => transaction.scan_back(&start, Some(&end), PAGE_ROWS).await,
            });
            if let Some((last, _)) = page.iter().flatten().nth(PAGE_ROWS - 1) {
                span = if ascends { [last, &[0][..]].concat()..end } else { start..last.clone() };
            }
            Some(page.map(|page| page.into_iter().map(|(_, value)| value).collect()))
        })
    }

    pub(crate) fn first(&self, span: &Span) -> Result<Option<Vec<u8>>> {
        let mut rows =
            self.read(async |transaction| transaction.scan(&span.start, Some(&span.end), 1).await)?;
        Ok(rows.pop().map(|(_, value)| value))
    }

    /// Those of the rows that exist.
    pub(crate) fn records(&self, table: &str, keys: &[Key]) -> Result<Vec<Record>> {
        let keys = keys.iter().map(|key| self.row_key(table, key)).collect::<Result<Vec<_>>>()?;
        let values = self.read(async |transaction| transaction.get_many(keys).await)?;
        values.iter().flatten().map(|bytes| from_bytes(bytes).map_err(failed)).collect()
    }

    fn put_rows(&self, table: &str, rows: Vec<(Key, Vec<Value>)>) -> Result<()> {
        let schema = self.fetch_schema(table)?.ok_or_else(|| failed(format!("there is no table {table}")))?;
        for (key, values) in rows {
            let (row_key, mut entries) = (self.row_key(table, &key)?, Vec::new());
            for index in &schema.indexes {
                let (entry, value) = self.index_entry(&schema, index, &key, &values)?;
                self.writer()?.put(&entry, value).map_err(failed)?;
                entries.push(entry);
            }
            let record: Record = (key, values, entries);
            self.writer()?.put(row_key, to_allocvec(&record).map_err(failed)?).map_err(failed)?;
        }
        Ok(())
    }

    /// Writes the rows of `table` again, with the name and the indexes of `schema`.
    pub(crate) fn rewrite(&mut self, table: &str, schema: &Schema) -> Result<()> {
        let rows = self.scan_data(table)?.collect::<Result<_>>()?;
        self.delete_schema(table)?;
        self.insert_schema(schema)?;
        self.put_rows(&schema.table_name, rows)
    }

    /// Finds out whether a commit that has failed has taken effect all the same.
    pub(crate) fn settle(&self, error: logdrive_txn::Error) -> Result<()> {
        match error.transaction().map(|id| block_on(self.database.settle(id))) {
            Some(Ok(Outcome::Committed(_))) => Ok(()),
            Some(Ok(Outcome::Aborted)) => {
                Err(failed("the commit was interrupted and has no effect; try again"))
            }
            _ => Err(failed(error)),
        }
    }
}

impl Store for Storage {
    fn fetch_schema(&self, table: &str) -> Result<Option<Schema>> {
        let bytes = self.read(async |transaction| transaction.get(self.key(&["schema", table])).await)?;
        bytes.map(|bytes| from_bytes(&bytes).map_err(failed)).transpose()
    }

    fn fetch_all_schemas(&self) -> Result<Vec<Schema>> {
        let all = self.pages(under(self.key(&["schema"])), true).flat_map(items);
        all.map(|bytes| from_bytes(&bytes?).map_err(failed)).collect()
    }

    fn fetch_data(&self, table: &str, key: &Key) -> Result<Option<Vec<Value>>> {
        Ok(self.records(table, std::slice::from_ref(key))?.pop().map(|(_, values, _)| values))
    }

    fn scan_data<'a>(&'a self, table: &str) -> Result<RowIter<'a>> {
        Ok(Box::new(self.pages(under(self.key(&["row", table])), true).flat_map(items).map(|bytes| {
            let (key, values, _): Record = from_bytes(&bytes?).map_err(failed)?;
            Ok((key, values))
        })))
    }
}

impl StoreMut for Storage {
    fn insert_schema(&mut self, schema: &Schema) -> Result<()> {
        let key = self.key(&["schema", &schema.table_name]);
        self.writer()?.put(key, to_allocvec(schema).map_err(failed)?).map_err(failed)
    }

    fn delete_schema(&mut self, table: &str) -> Result<()> {
        let keys = self.scan_data(table)?.map(|row| Ok(row?.0)).collect::<Result<_>>()?;
        self.delete_data(table, keys)?;
        self.writer()?.delete(self.key(&["schema", table])).map_err(failed)
    }

    /// These rows have no primary key. They get keys that ascend without a shared counter, so inserts do not conflict.
    fn append_data(&mut self, table: &str, rows: Vec<Vec<Value>>) -> Result<()> {
        let (start, id, first) = (self.writer()?.start(), self.writer()?.id(), self.appended);
        self.appended += rows.len() as u64;
        let keys = (first..).map(|number| Key::Str(format!("{start:016x}{id}{number:016x}")));
        self.put_rows(table, keys.zip(rows).collect())
    }

    fn insert_data(&mut self, table: &str, rows: Vec<(Key, Vec<Value>)>) -> Result<()> {
        // GlueSQL compares primary keys only with the stored rows, not with each other.
        let mut seen = BTreeSet::new();
        for (key, _) in &rows {
            if !seen.insert(sortable(key)?) {
                return Err(ValidateError::DuplicateEntryOnPrimaryKeyField(key.clone()).into());
            }
        }
        self.delete_data(table, rows.iter().map(|(key, _)| key.clone()).collect())?;
        self.put_rows(table, rows)
    }

    fn delete_data(&mut self, table: &str, keys: Vec<Key>) -> Result<()> {
        for (key, _, entries) in self.records(table, &keys)? {
            for key in entries.into_iter().chain([self.row_key(table, &key)?]) {
                self.writer()?.delete(key).map_err(failed)?;
            }
        }
        Ok(())
    }
}

impl store::Transaction for Storage {
    /// Returns whether GlueSQL must commit after the statement.
    fn begin(&mut self, autocommit: bool) -> Result<bool> {
        if self.open.is_some() {
            return if autocommit { Ok(false) } else { Err(failed("a transaction is already open")) };
        }
        self.open = Some(block_on(self.database.begin()).map_err(failed)?);
        Ok(autocommit)
    }

    fn rollback(&mut self) -> Result<()> {
        self.open = None;
        Ok(())
    }

    fn commit(&mut self) -> Result<()> {
        let transaction = self.open.take().ok_or_else(|| failed("no transaction is open"))?;
        block_on(transaction.commit()).map(drop).or_else(|error| self.settle(error))
    }
}

impl AlterTable for Storage {
    /// The default would overwrite a table of that name.
    fn rename_schema(&mut self, table: &str, name: &str) -> Result<()> {
        let schema = self.fetch_schema(table)?.ok_or_else(|| AlterTableError::TableNotFound(table.into()))?;
        if self.fetch_schema(name)?.is_some() {
            return Err(failed(format!("there is already a table {name}")));
        }
        self.rewrite(table, &Schema { table_name: name.into(), ..schema })
    }
}

impl store::Metadata for Storage {}
impl store::CustomFunction for Storage {}
impl store::CustomFunctionMut for Storage {}

pub(crate) fn failed(error: impl Display) -> Error {
    Error::StorageMsg(error.to_string())
}

pub(crate) fn items<T>(page: Result<Vec<T>>) -> Vec<Result<T>> {
    page.map_or_else(|error| vec![Err(error)], |page| page.into_iter().map(Ok).collect())
}
