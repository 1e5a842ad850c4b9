//! A node of a transactional key-value database, and the command that reopens it.

use std::env;
use std::process::ExitCode;
use std::time::Duration;

use logdrive_db::{Client, Login};
use logdrive_txn::{Database, Error, RETENTION};

const RETENTION_VARIABLE: &str = "LOGDRIVE_TXN_RETENTION_SECONDS";
const REOPEN_USAGE: &str =
    "To accept transactions again after a restore or recovery: logdrive-txn reopen HOST:PORT...
It logs in with LOGDRIVE_CA, LOGDRIVE_USER and LOGDRIVE_PASSWORD_FILE, and needs the admin right.";

fn main() -> ExitCode {
    let arguments = Vec::from_iter(env::args_os().skip(1).map(|it| it.to_string_lossy().into_owned()));
    match Vec::from_iter(arguments.iter().map(String::as_str)).as_slice() {
        ["reopen", addresses @ ..]
            if addresses.is_empty() || addresses.iter().any(|it| !it.contains(':')) =>
        {
            eprintln!("{REOPEN_USAGE}");
            return ExitCode::from(2);
        }
        ["reopen", addresses @ ..] => {
            return futures_lite::future::block_on(reopen(addresses)).unwrap_or_else(|error| {
                eprintln!("error: {error}");
                ExitCode::FAILURE
            });
        }
        [] | ["help" | "--help" | "-h"] => println!("{REOPEN_USAGE}\n"),
        _ => {}
    }
    match env::var_os(RETENTION_VARIABLE).map(|it| it.to_string_lossy().parse()) {
        None => logdrive_txn::server(RETENTION).run(),
        Some(Ok(seconds @ 1..)) => logdrive_txn::server(Duration::from_secs(seconds)).run(),
        Some(_) => {
            eprintln!("error: set {RETENTION_VARIABLE} to a whole number above 0");
            ExitCode::from(2)
        }
    }
}

/// A domain that is out of reach holds up no other.
async fn reopen(addresses: &[&str]) -> Result<ExitCode, Error> {
    let client = &Client::connect_as(addresses.iter().copied(), Login::from_env()?).await?;
    let domains =
        (0..Database::DOMAINS).map(|domain| async move { Database::new(client, domain)?.reopen().await });
    let mut exit = ExitCode::SUCCESS;
    for (domain, result) in futures_util::future::join_all(domains).await.into_iter().enumerate() {
        match result {
            Ok(true) => println!("domain {domain}: reopened"),
            Ok(false) => println!("domain {domain}: already open"),
            Err(error) => {
                eprintln!("domain {domain}: {error}. It is safe to repeat this command.");
                exit = ExitCode::FAILURE;
            }
        }
    }
    Ok(exit)
}
