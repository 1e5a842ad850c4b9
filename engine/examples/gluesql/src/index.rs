//! Secondary indexes. An entry is written in the transaction of its row, whichever ranges the two are in.

use gluesql_core::ast::{IndexOperator, Literal, OrderByExpr};
use gluesql_core::chrono::Utc;
use gluesql_core::data::{Key, Schema, SchemaIndex, SchemaIndexOrd, Value};
use gluesql_core::error::{IndexError, Result};
use gluesql_core::executor::{RowContext, evaluate_stateless};
use gluesql_core::plan::{ExprPlan, StatementPlan, plan_scalar_expr};
use gluesql_core::planner;
use gluesql_core::store::{Index, IndexMut, Planner, RowIter, Store};
use postcard::{from_bytes, to_allocvec};

use crate::keys::{join, sortable, under};
use crate::storage::{Storage, failed, items};

/// The indexed value and the primary key.
type Entry = (Value, Key);

impl Storage {
    /// The key and value of a row's entry.
    pub(crate) fn index_entry(
        &self,
        schema: &Schema,
        index: &SchemaIndex,
        key: &Key,
        values: &[Value],
    ) -> Result<(Vec<u8>, Vec<u8>)> {
        let columns = Vec::from_iter(schema.column_defs.iter().flatten().map(|column| column.name.clone()));
        let row = RowContext::RefVecData { columns: &columns, values };
        let value: Value =
            evaluate_stateless(Some(row), &plan_scalar_expr(index.expr.clone()))?.try_into()?;
        let equal =
            join(self.key(&["index", &schema.table_name, &index.name]), sortable(&Key::try_from(&value)?)?);
        Ok((join(equal, sortable(key)?), to_allocvec(&(value, key)).map_err(failed)?))
    }

    fn indexed_schema(&self, table: &str) -> Result<Schema> {
        Ok(self.fetch_schema(table)?.ok_or_else(|| IndexError::TableNotFound(table.into()))?)
    }
}

impl Index for Storage {
    fn scan_indexed_data<'a>(
        &'a self,
        table: &str,
        index: &str,
        ascends: Option<bool>,
        condition: Option<(&IndexOperator, Value)>,
    ) -> Result<RowIter<'a>> {
        let prefix = self.key(&["index", table, index]);
        let (mut span, mut filter) = (under(prefix.clone()), None);
        if let Some((operator, operand)) = condition {
            let equal = under(join(prefix.clone(), sortable(&Key::try_from(&operand)?)?));
            let end =
                if self.null_is_greater { span.end.clone() } else { join(prefix, sortable(&Key::None)?) };
            let first =
                self.first(&span)?.map(|bytes| from_bytes::<Entry>(&bytes)).transpose().map_err(failed)?;
            // An operand of another type, such as 1.5 for integers, has no place among the keys.
            if !operand.is_null() && first.is_some_and(|(value, _)| value.get_type() != operand.get_type()) {
                filter = Some((operator.clone(), operand));
            } else {
                span = match operator {
                    IndexOperator::Eq => equal,
                    IndexOperator::Lt => span.start..equal.start,
                    IndexOperator::LtEq => span.start..equal.end,
                    IndexOperator::Gt => equal.end..end,
                    IndexOperator::GtEq => equal.start..end,
                };
            }
        }
        let table = table.to_owned();
        let pages = self.pages(span, ascends != Some(false)).map(move |page| {
            let mut keys = Vec::new();
            for bytes in page? {
                let (value, key): Entry = from_bytes(&bytes).map_err(failed)?;
                if filter.clone().map_or(Ok(true), |(operator, operand)| holds(value, operator, operand))? {
                    keys.push(key);
                }
            }
            self.records(&table, &keys)
        });
        Ok(Box::new(pages.flat_map(items).map(|record| record.map(|(key, values, _)| (key, values)))))
    }
}

fn holds(left: Value, operator: IndexOperator, right: Value) -> Result<bool> {
    // Only a literal adapts to the other side's type, as it did before the planner made it a value.
    let right = match right {
        Value::Str(text) => ExprPlan::Literal(Literal::QuotedString(text)),
        Value::I64(_) | Value::F64(_) => {
            ExprPlan::Literal(Literal::Number(String::from(right).parse().map_err(failed)?))
        }
        value => ExprPlan::Value(value),
    };
    let [left, right] = [ExprPlan::Value(left), right].map(Box::new);
    let comparison = ExprPlan::BinaryOp { left, op: operator.into(), right };
    Ok(Value::try_from(evaluate_stateless(None, &comparison)?)? == Value::Bool(true))
}

impl IndexMut for Storage {
    fn create_index(&mut self, table: &str, name: &str, column: &OrderByExpr) -> Result<()> {
        let mut schema = self.indexed_schema(table)?;
        if schema.indexes.iter().any(|index| index.name == name) {
            return Err(IndexError::IndexNameAlreadyExists(name.into()).into());
        }
        let (expr, created) = (column.expr.clone(), Utc::now().naive_utc());
        schema.indexes.push(SchemaIndex { name: name.into(), expr, order: SchemaIndexOrd::Both, created });
        self.rewrite(table, &schema)
    }

    fn drop_index(&mut self, table: &str, name: &str) -> Result<()> {
        let mut schema = self.indexed_schema(table)?;
        let at = schema.indexes.iter().position(|index| index.name == name);
        schema.indexes.remove(at.ok_or_else(|| IndexError::IndexNameDoesNotExist(name.into()))?);
        self.rewrite(table, &schema)
    }
}

impl Planner for Storage {
    /// The default uses no secondary index.
    fn plan(&self, statement: StatementPlan) -> Result<StatementPlan> {
        let schemas = planner::fetch_schema_map(self, &statement)?;
        planner::validate(&schemas, &statement)?;
        let by_key = planner::plan_primary_key(&schemas, planner::plan_schemaless(&schemas, statement)?);
        let by_index = planner::plan_index(&schemas, by_key);
        Ok(planner::plan_aggregate(planner::plan_hash_join(&schemas, by_index)))
    }
}
