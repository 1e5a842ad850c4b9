//! Runs statements. Unlike GlueSQL's `Glue`, it plans each one inside its transaction, and repeats it after a conflict.

use std::future::ready;

use futures_lite::future::block_on;
use gluesql_core::ast::Statement;
use gluesql_core::prelude::{Payload, Result, execute, parse, translate};
use gluesql_core::store::Planner;
use logdrive_txn::Error;

use crate::storage::{Storage, failed};

/// One client's statements and its open transaction.
pub struct Session {
    storage: Storage,
    /// A statement has failed since BEGIN, and may have left half of its writes.
    has_failed: bool,
}

impl Session {
    /// A session without an open transaction.
    pub fn new(storage: Storage) -> Session {
        Session { storage, has_failed: false }
    }

    /// Runs the statements up to the first error, and passes on each result.
    pub fn execute(&mut self, sql: &str, mut on_result: impl FnMut(Payload)) -> Result<()> {
        let result = parse(sql).and_then(|statements| {
            statements.iter().try_for_each(|parsed| self.run(&translate(parsed)?).map(&mut on_result))
        });
        self.has_failed |= result.is_err() && self.storage.open.is_some();
        result
    }

    fn run(&mut self, statement: &Statement) -> Result<Payload> {
        match statement {
            Statement::Rollback => self.has_failed = false,
            _ if self.has_failed => return Err(failed("this transaction has failed; end it with ROLLBACK")),
            Statement::StartTransaction => {
                // What follows a failed BEGIN must not commit statement by statement.
                return self.run_once(statement).inspect_err(|_| self.has_failed = true);
            }
            Statement::Commit => {}
            _ if self.storage.open.is_none() => return self.run_alone(statement),
            _ => {}
        }
        self.run_once(statement)
    }

    fn run_once(&mut self, statement: &Statement) -> Result<Payload> {
        let plan = self.storage.plan(statement.clone().into())?;
        execute(&mut self.storage, &plan)
    }

    /// Runs a statement as a transaction of its own.
    fn run_alone(&mut self, statement: &Statement) -> Result<Payload> {
        let (database, mut latest) = (self.storage.database.clone(), Ok(Payload::Rollback));
        let committed = block_on(database.run(|transaction| {
            self.storage.failure.take();
            self.storage.open = Some(transaction);
            latest = self.run_once(statement);
            self.storage.open = None;
            ready(match &latest {
                Ok(_) => Ok(()),
                Err(error) => Err(self.storage.failure.take().unwrap_or_else(|| Error::rejected(error))),
            })
        }));
        latest.and_then(|payload| committed.or_else(|error| self.storage.settle(error)).map(|()| payload))
    }
}
