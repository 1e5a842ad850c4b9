//! The machine of the tutorial. A package cannot include files from outside, so this is a copy, which a test compares.

use logdrive_db::{Error, Machine, Rows, RowsMut};

pub(crate) struct Shelf;

impl Machine for Shelf {
    const NAME: &str = "shelf";

    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        if let Some(value) = command.strip_prefix(b"put ") {
            rows.put(key, value)?;
        } else if let Some(amount) = command.strip_prefix(b"add ") {
            let before = rows.get(key)?.map_or(Ok(0), |value| number(&value))?;
            let sum = before.checked_add(number(amount)?).ok_or(Error::rejected("the sum is too large"))?;
            rows.put(key, sum.to_string().as_bytes())?;
            return Ok(sum.to_string().into());
        } else if command == b"delete" {
            rows.delete(key)?;
        } else {
            return Err(Error::rejected("expected `put VALUE`, `add NUMBER` or `delete`"));
        }
        Ok(b"ok".into())
    }

    fn query(&self, key: &[u8], _query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        rows.get(key)?.ok_or_else(|| Error::rejected("no such key"))
    }

    /// The version of this program that has added each command.
    fn version_of(&self, command: &[u8]) -> Option<u32> {
        match command.split(|byte| *byte == b' ').next()? {
            b"put" | b"add" | b"delete" => Some(0),
            _ => None,
        }
    }

    /// Deletes must still run when the disks are nearly full.
    fn may_grow(&self, command: &[u8]) -> bool {
        command != b"delete"
    }
}

fn number(bytes: &[u8]) -> Result<i64, Error> {
    str::from_utf8(bytes).ok().and_then(|text| text.parse().ok()).ok_or(Error::rejected("not a number"))
}
