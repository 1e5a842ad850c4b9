//! A node that serves replicated SQLite databases over HTTP, one per Raft group. `README.md` shows how to use it.
#![allow(clippy::disallowed_methods, reason = "deadlines are real time")]

mod database;
mod sandbox;

use std::io::Read;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::api::{DiskResult, Error, PerGroupStore, ReadPolicy, is_system_group};
use logdrive::runtime::GroupClient;
use logdrive::{GroupId, LogIndex};
use logdrive_server::{Node, Server};
use serde_json::json;
use tiny_http::{Method, Request, Response};

const DATABASES: u64 = 1000;
const HTTP_THREADS: usize = 32;
const BODY_BYTES_MAX: u64 = 1 << 20;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    // SAFETY: there is no other thread yet.
    unsafe { sandbox::install() };
    Server::with_disk_machine(|dir, _| Ok(PerGroupStore::new(dir, database::Database::open)))
        .plain_groups(DATABASES)
        .on_start(listen)
        .run()
}

fn listen(node: &Node) -> DiskResult<()> {
    let address = std::env::var("SQL_HTTP").map_err(|_| "set SQL_HTTP to the address for SQL, as IP:PORT")?;
    let http = Arc::new(tiny_http::Server::http(&address).map_err(|error| format!("{address}: {error}"))?);
    for _ in 0..HTTP_THREADS {
        let (http, any) = (http.clone(), node.engine().client(GroupId(1)));
        std::thread::spawn(move || http.incoming_requests().for_each(|request| serve(&any, request)));
    }
    Ok(())
}

fn serve(any: &GroupClient, mut request: Request) {
    let (status, body) = match route(any, &mut request) {
        Ok(reply) => (if reply.starts_with(br#"{"error""#) { 400 } else { 200 }, reply),
        Err(error) => {
            let status = match error.downcast_ref() {
                Some(Error::Indeterminate) => 504,
                Some(Error::NoSuchGroup) => 404,
                Some(_) => 503,
                None => 400,
            };
            (status, json!({ "error": error.to_string() }).to_string().into())
        }
    };
    // The client may have left.
    let _ = request.respond(Response::from_data(body).with_status_code(status));
}

fn route(any: &GroupClient, request: &mut Request) -> DiskResult<Vec<u8>> {
    let mut sql = String::new();
    if request.as_reader().take(BODY_BYTES_MAX + 1).read_to_string(&mut sql)? as u64 > BODY_BYTES_MAX {
        return Err("the request is too large".into());
    }
    let path = request.url().strip_prefix('/').and_then(|path| path.split_once('/'));
    let (id, verb) = path.filter(|_| *request.method() == Method::Post).ok_or("use POST /DB/VERB")?;
    let (client, deadline) = (any.for_group(GroupId(id.parse()?)), Instant::now() + REQUEST_TIMEOUT);
    let local = ReadPolicy::Local { min_index: LogIndex(0), max_wait: REQUEST_TIMEOUT };
    let answer = match verb {
        // The catalog is a group too, but no database.
        _ if is_system_group(client.id()) => Err(Error::NoSuchGroup),
        "execute" => block_on(client.propose_by(sql.into(), deadline)),
        "query" => block_on(client.read_by(ReadPolicy::Linearizable, sql.into(), deadline)),
        "query-local" => block_on(client.read_by(local, sql.into(), deadline)),
        _ => return Err("expected execute, query or query-local".into()),
    };
    Ok(answer?.reply)
}
