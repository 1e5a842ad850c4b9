//! RocksDB under the load of `logdrive-bench store`, which runs this program.

mod database;
#[path = "../../../src/store/phases.rs"]
mod phases;

use self::database::Database;
use self::phases::{OrderedRows, Result, Row};

impl OrderedRows for Database {
    fn open(directory: &str, memory_bytes: u64) -> Result<Database> {
        Database::open(directory, &database::options(memory_bytes as usize / 10))
    }

    fn write(&mut self, rows: Vec<Row>, _is_load: bool) -> Result<()> {
        Database::write(self, rows.iter().map(|(key, value)| (&key[..], Some(&value[..]))))
    }

    fn sync(&mut self) -> Result<()> {
        Database::sync(self)
    }

    fn get(&mut self, key: &[u8]) -> Result<Vec<u8>> {
        Database::get(self, key).map(Option::unwrap_or_default)
    }

    fn scan(&mut self, from: &[u8], limit: usize) -> Result<Vec<Row>> {
        Database::scan(self, from, limit)
    }
}

fn main() -> Result<()> {
    phases::run::<Database>(&Vec::from_iter(std::env::args().skip(1))).map(|line| println!("{line}"))
}
