//! Checks a library function's arguments, with the conversions and the words of Lua's own libraries.

use super::stack::{Error, Function, Index, Kind, Result, Stack};
use crate::scripts::meter::{NUMBER_WORK, PARSED_BYTES};
use crate::scripts::numbers::truncated;

impl Kind {
    /// As `type` reports it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Kind::Absent => "no value",
            Kind::Nil => "nil",
            Kind::Boolean => "boolean",
            Kind::Null => "userdata",
            Kind::Number => "number",
            Kind::Text => "string",
            Kind::Table => "table",
            Kind::Function => "function",
            Kind::Thread => "thread",
        }
    }
}

impl<'a> Stack<'a> {
    /// Whether an optional argument is left out.
    pub(crate) fn lacks(&self, n: Index) -> bool {
        matches!(self.kind(n), Kind::Absent | Kind::Nil)
    }

    pub(crate) fn text_argument(&mut self, n: Index) -> Result<&'a [u8]> {
        if self.kind(n) == Kind::Number {
            self.charge(NUMBER_WORK)?;
        }
        self.pin(n).ok_or_else(|| self.wrong_kind(n, Kind::Text))
    }

    pub(crate) fn number_argument(&self, n: Index) -> Result<f64> {
        self.charge_parsing(n)?;
        self.number(n).ok_or_else(|| self.wrong_kind(n, Kind::Number))
    }

    pub(crate) fn integer_argument(&self, n: Index) -> Result<i64> {
        self.number_argument(n).map(truncated)
    }

    pub(crate) fn integer_or(&self, n: Index, default: i64) -> Result<i64> {
        if self.lacks(n) { Ok(default) } else { self.integer_argument(n) }
    }

    pub(crate) fn table_argument(&self, n: Index) -> Result<Index> {
        if self.kind(n) == Kind::Table { Ok(n) } else { Err(self.wrong_kind(n, Kind::Table)) }
    }

    /// If a value is a string, charges for reading it as a number.
    pub(crate) fn charge_parsing(&self, index: Index) -> Result<()> {
        self.text(index).map_or(Ok(()), |text| self.charge(NUMBER_WORK + text.len() / PARSED_BYTES))
    }

    /// Adds functions to a table.
    pub(crate) fn set_functions(&mut self, table: Index, functions: &[(&str, Function)]) -> Result<()> {
        for (name, function) in functions {
            self.push_function(*function, 0)?;
            self.set_field(table, name)?;
        }
        Ok(())
    }

    fn wrong_kind(&self, n: Index, expected: Kind) -> Error {
        Error::Argument(n, format!("{} expected, got {}", expected.name(), self.kind(n).name()).into())
    }
}
