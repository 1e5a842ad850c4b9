//! The admin commands in RESP2, and the few others that `logdrive` sends with them. A connection runs one at a time.

use std::fmt::Write as _;
use std::io;

use futures_lite::future::yield_now;
use logdrive::runtime::Scope;
use logdrive_shard::Moment;

use crate::admin::status::{NodeStatus, Surroundings};
use crate::admin::{self, AdminRequest, MAINTAIN_BYTES_MAX, ranges, slots, slow};
use crate::connection::{Charge, Connection};
use crate::counters::sum;
use crate::memory;
use crate::product::hide_keys;
use crate::resp::request::{Arguments, Parsed, Parser, RequestLimits, is};
use crate::security::admission::REQUEST_BYTES_MIN;
use crate::security::{DEFAULT_USER, Right, Rights};

/// A request or reply of up to this size needs none of the memory that clients share.
const SMALL_BYTES: usize = 16 << 10;
/// The size of a read, while the request is small and after that.
const READ_BYTES: [usize; 2] = [1 << 10, 64 << 10];
/// A request's buffer grows by doubling, and its arguments are copied once.
const REQUEST_COPIES: usize = 3;

enum Reply {
    Simple(&'static str),
    Bulk(Vec<u8>),
}

/// A reply, or the text of an error.
type Outcome = Result<Reply, String>;

/// Serves a connection that has sent `input` so far.
pub(super) async fn serve(connection: &Connection, mut input: Vec<u8>) -> io::Result<()> {
    let (limits, mut charge) = (&connection.shared().limits, connection.shared().memory.charge());
    let mut parser = Parser::new(RequestLimits {
        arguments_max: limits.arguments_max,
        argument_bytes_max: limits.request_bytes_max,
        request_bytes_max: limits.request_bytes_max,
    });
    loop {
        let taken = match parser.parse(&input) {
            Ok(Parsed::Incomplete) => {
                let (old, is_large) = (input.len(), input.len() > SMALL_BYTES);
                let room = READ_BYTES[usize::from(is_large)];
                let needed = if is_large { REQUEST_COPIES * (old + room) + parser.memory_bytes() } else { 0 };
                // Waiting for memory could deadlock, since other incomplete requests may hold all of it.
                if charge.set(needed as u64) || !parser.refuse() {
                    input.shrink_to(2 * (old + room));
                    input.resize(old + room, 0);
                    let count = connection.read(&mut input[old..]).await?;
                    if count == 0 {
                        return Ok(());
                    }
                    input.truncate(old + count);
                }
                continue;
            }
            Ok(Parsed::Request(bytes)) => {
                connection.charge_pending(REQUEST_BYTES_MIN.saturating_sub(bytes))?;
                if !respond(connection, parser.arguments(&input)).await? {
                    return Ok(());
                }
                bytes
            }
            Ok(Parsed::Skipped(bytes)) => bytes,
            Ok(Parsed::Refused(bytes, why)) => {
                send(connection, Err(format!("ERR {why}; the request was not executed"))).await?;
                bytes
            }
            Err(error) => {
                connection.counters().protocol_errors.add(1);
                return send(connection, Err(format!("ERR Protocol error: {error}"))).await;
            }
        };
        input.drain(..taken);
        yield_now().await;
    }
}

/// Executes and answers a request. Returns whether the connection stays open.
async fn respond(connection: &Connection, arguments: Arguments<'_>) -> io::Result<bool> {
    if arguments.is_empty() {
        return Ok(true);
    }
    if let Err(full) = connection.check_place(Some(arguments)) {
        return send(connection, Err(full.to_string())).await.map(|()| false);
    }
    connection.counters().commands.add(1);
    if is(arguments.get(0), "quit") {
        return send(connection, Ok(Reply::Simple("OK"))).await.map(|()| false);
    }
    let mut charge = connection.shared().memory.charge();
    connection.is_busy.set(true);
    let outcome = execute(connection, arguments, &mut charge).await;
    connection.is_busy.set(false);
    // A reply that was not charged in advance is sent even without memory: its size follows from the number of groups.
    charge.set(if let Ok(Reply::Bulk(bytes)) = &outcome {
        bytes.len().saturating_sub(SMALL_BYTES) as u64
    } else {
        0
    });
    send(connection, outcome).await.map(|()| true)
}

async fn send(connection: &Connection, outcome: Outcome) -> io::Result<()> {
    match outcome {
        Ok(Reply::Simple(text)) => connection.write_all(format!("+{text}\r\n").as_bytes()).await,
        Err(text) => {
            connection.write_all(format!("-{}\r\n", text.replace(['\r', '\n'], " ")).as_bytes()).await
        }
        Ok(Reply::Bulk(mut bytes)) => {
            let header = format!("${}\r\n", bytes.len());
            bytes.reserve_exact(header.len() + 2);
            bytes.splice(..0, header.bytes());
            bytes.extend_from_slice(b"\r\n");
            connection.write_all(&bytes).await
        }
    }
}

async fn execute(connection: &Connection, arguments: Arguments<'_>, charge: &mut Charge) -> Outcome {
    let word_is = |at, name| arguments.from(at).next().is_some_and(|word| is(word, name));
    if word_is(0, "auth") {
        let (user, password) = match arguments.len() {
            2 => (DEFAULT_USER.into(), arguments.get(1)),
            3 => (String::from_utf8_lossy(arguments.get(1)), arguments.get(2)),
            _ => return Err("ERR use AUTH [user] password".to_owned()),
        };
        let rights = connection.log_in(Some((&user, password))).await;
        return rights.map(|_| Reply::Simple("OK")).map_err(|denied| denied.to_string());
    }
    let rights = connection.admitted().map_err(|denied| denied.to_string())?;
    match arguments.len() {
        1 if word_is(0, "ping") => Ok(Reply::Simple("PONG")),
        _ if word_is(0, "info") => Ok(Reply::Bulk(info(connection).into())),
        2 if word_is(0, "cluster") && word_is(1, "nodes") => Ok(Reply::Bulk(nodes(connection).into())),
        2 if word_is(0, "logdrive") && word_is(1, "status") => {
            Ok(Reply::Bulk(status(connection, rights).await))
        }
        2.. if word_is(0, "logdrive") => {
            if !rights.has(Right::Admin)
                && !["report", "slow", "stages"].into_iter().any(|open| word_is(1, open))
            {
                connection.count_denied();
                let (user, name) = (connection.user(), shown(arguments.get(1)));
                return Err(format!(
                    "NOPERM User {user} has no permissions to run the 'logdrive|{name}' command: it needs the admin right"
                ));
            }
            perform(connection, arguments, rights, charge).await.map(Reply::Bulk)
        }
        _ => Err(format!(
            "ERR unknown command '{}': {} answers only AUTH, PING, INFO, CLUSTER NODES and LOGDRIVE in this protocol",
            shown(arguments.get(0)),
            connection.shared().product.program
        )),
    }
}

async fn perform(
    connection: &Connection,
    arguments: Arguments<'_>,
    rights: Rights,
    charge: &mut Charge,
) -> admin::AdminResult {
    let (client, shared) = (connection.client(), connection.shared());
    if is(arguments.get(1), "range") {
        return ranges::perform(client, &shared.catalog, ranges::parse(arguments)?).await;
    }
    let unknown = || format!("ERR unknown subcommand '{}' of LOGDRIVE", shown(arguments.get(1)));
    let mut request = admin::parse(arguments).ok_or_else(unknown)??;
    match &mut request {
        AdminRequest::Slots => {
            return Ok(admin::json(&slots::without_slots(client, Some(&shared.catalog)).await));
        }
        AdminRequest::Maintain(request) => {
            let share = (shared.memory.free_bytes() / 2).min(MAINTAIN_BYTES_MAX);
            request.reply_bytes_max = SMALL_BYTES as u64 + if charge.set(share) { share } else { 0 };
        }
        AdminRequest::Slow => return Ok(admin::json(&slow::list(client, rights.has(Right::Read)).await)),
        AdminRequest::Report if !may_see_keys(rights) => {
            return shared.observer.request_report(client.measure(Scope::Groups).await, true).await;
        }
        _ => {}
    }
    admin::perform(client, Some(&*shared.observer), Some(&shared.catalog), request).await
}

fn may_see_keys(rights: Rights) -> bool {
    rights.has(Right::Read) || rights.has(Right::Admin)
}

async fn status(connection: &Connection, rights: Rights) -> Vec<u8> {
    let (client, shared) = (connection.client(), connection.shared());
    let status = NodeStatus::measure(client, connection.started()).await;
    let mut directory = shared.catalog.directory();
    if !may_see_keys(rights) {
        std::sync::Arc::make_mut(&mut directory).overview.iter_mut().for_each(hide_keys);
    }
    status.json(Surroundings {
        node: client.node(),
        client: admin::client_address(client, client.node()).unwrap_or_default(),
        product: shared.product.clone(),
        configured_groups: client.groups(),
        directory: &directory,
        counters: &shared.counters,
        security: &shared.security,
        observer: Some(&*shared.observer),
    })
}

/// `CLUSTER NODES`, from which `logdrive` reads each node's address, and its number in the place of the epoch.
fn nodes(connection: &Connection) -> String {
    let (client, mut text) = (connection.client(), String::new());
    let mut nodes = client.nodes().to_vec();
    nodes.sort_by_key(|known| known.node);
    for known in nodes {
        let (flags, link) = match known.node {
            node if node == client.node() => ("myself,master", "connected"),
            node if client.hears(node) => ("master", "connected"),
            _ => ("master,fail", "disconnected"),
        };
        let (node, peer_port) = (known.node.0, known.peer.rsplit(':').next().unwrap_or_default());
        let _ = writeln!(text, "{node:040x} {}@{peer_port} {flags} - 0 0 {node} {link}", known.client);
    }
    text
}

fn info(connection: &Connection) -> String {
    let (client, shared) = (connection.client(), connection.shared());
    let server = vec![
        ("server_name", shared.product.program.replace(char::is_control, " ")),
        ("logdrive_version", env!("CARGO_PKG_VERSION").to_owned()),
        ("logdrive_feature_level", client.level().to_string()),
        ("node", client.node().to_string()),
        ("process_id", std::process::id().to_string()),
        ("uptime_in_seconds", Moment(client.now_nanos()).since(connection.started()).as_secs().to_string()),
        ("connected_clients", sum(&shared.counters, |core| &core.connections).to_string()),
        ("used_memory", memory::used_bytes().to_string()),
    ];
    let section = |(title, fields): (&str, Vec<(&str, String)>)| {
        fields
            .iter()
            .fold(format!("# {title}\r\n"), |text, (field, value)| format!("{text}{field}:{value}\r\n"))
    };
    [("Server", server), ("Security", shared.security.report().fields())].map(section).join("\r\n")
}

/// A word of a request, for an error.
fn shown(word: &[u8]) -> String {
    word.escape_ascii().take(32).map(|byte| char::from(byte.to_ascii_lowercase())).collect()
}
