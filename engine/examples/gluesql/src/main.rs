//! `logdrive-gluesql sql ADDRESS...` is the prompt. With any other command, the program is a node.

use std::error::Error;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;

use futures_lite::future::block_on;
use gluesql_core::prelude::{Payload, PayloadVariable};
use gluesql_core::sqlparser::dialect::PostgreSqlDialect;
use gluesql_core::sqlparser::tokenizer::{Token, Tokenizer};
use logdrive_db::Client;
use logdrive_gluesql::{Session, Storage};
use logdrive_txn::Database;

fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    let result = match words.split_first() {
        Some((command, addresses)) if command == "sql" => prompt(addresses),
        _ => return logdrive_txn::server(logdrive_txn::RETENTION).run(),
    };
    result.inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

/// Reads statements until the input ends. A script stops at its first error.
fn prompt(addresses: &[String]) -> Result<(), Box<dyn Error>> {
    if addresses.is_empty() {
        return Err("name a node, as in: logdrive-gluesql sql 127.0.0.1:7001".into());
    }
    let database = Database::new(&block_on(Client::connect(addresses))?, 0)?;
    let mut session = Session::new(Storage::new(database, "main"));
    let (is_terminal, mut sql) = (io::stdin().is_terminal(), String::new());
    loop {
        if is_terminal {
            eprint!("{}", if sql.trim().is_empty() { "sql> " } else { "...> " });
        }
        let has_ended = io::stdin().read_line(&mut sql)? == 0;
        if has_ended || is_complete(&sql) {
            let mut output = String::new();
            let result = session.execute(&std::mem::take(&mut sql), |payload| output += &show(payload));
            io::stdout().write_all(output.as_bytes())?;
            match result {
                Err(error) if is_terminal => eprintln!("error: {error}"),
                result => result?,
            }
        }
        if has_ended {
            return Ok(());
        }
    }
}

/// Whether it ends with a semicolon outside strings and comments.
fn is_complete(sql: &str) -> bool {
    let tokens = Tokenizer::new(&PostgreSqlDialect {}, sql).tokenize().unwrap_or_default();
    tokens.iter().rfind(|token| !matches!(token, Token::Whitespace(_))) == Some(&Token::SemiColon)
}

fn show(payload: Payload) -> String {
    match payload {
        Payload::Select { labels, rows } => {
            table([labels].into_iter().chain(rows.iter().map(|row| row.iter().map(String::from).collect())))
        }
        Payload::SelectMap(rows) => {
            table(rows.iter().map(|row| {
                row.iter().map(|(name, value)| format!("{name}: {}", String::from(value))).collect()
            }))
        }
        Payload::ShowColumns(columns) => {
            table(columns.into_iter().map(|(name, kind)| vec![name, kind.to_string()]))
        }
        Payload::ShowVariable(PayloadVariable::Tables(names)) => {
            table(names.into_iter().map(|name| vec![name]))
        }
        Payload::ShowVariable(PayloadVariable::Version(version)) => format!("{version}\n"),
        Payload::Insert(count) => format!("{count} inserted\n"),
        Payload::Update(count) => format!("{count} updated\n"),
        Payload::Delete(count) => format!("{count} deleted\n"),
        _ => "ok\n".to_owned(),
    }
}

fn table(rows: impl Iterator<Item = Vec<String>>) -> String {
    let (rows, mut widths) = (Vec::from_iter(rows), Vec::new());
    for row in &rows {
        widths.resize(widths.len().max(row.len()), 0);
        widths.iter_mut().zip(row).for_each(|(width, cell)| *width = cell.chars().count().clamp(*width, 80));
    }
    let line = |row: &Vec<String>| {
        let cells = Vec::from_iter(row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")));
        format!("{}\n", cells.join(" | ").trim_end())
    };
    rows.iter().map(line).collect()
}
