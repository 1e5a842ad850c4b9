//! The `clients` address of a node that is not the Redis server.
//!
//! Each core accepts its own connections. After any TLS handshake, the first bytes say what a client speaks: logdrive's frames go to
//! `requests`, and anything else is RESP, for the admin `commands`. A connection that names a core is handed over to it.

mod commands;

use std::future::poll_fn;
use std::io;
use std::net::TcpListener;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_channel::mpsc;
use futures_lite::StreamExt;
use futures_lite::future::{or, yield_now};
use logdrive::runtime::{CoreClient, Service};
use logdrive::wire::requests::{Message, Target};
use logdrive::wire::{HANDSHAKE_HEADER_LEN, HandshakeError, handshake_len};
use logdrive_catalog::CatalogService;
use logdrive_shard::Moment;

pub use crate::connection::NeedsAdmin;
use crate::connection::{Connection, Detached, Memory, Shared, Table};
use crate::counters::Counters;
use crate::limits::{FrontDoorConfig, FrontDoorError, ResourceLimits, TICK};
use crate::net::listen::{self, ACCEPT_PAUSE, ACCEPTS_PER_POLL};
use crate::observer::{ClientMeter, Observer};
use crate::product::Product;
use crate::requests;
use crate::security::Security;

/// The time between two reviews of all connections.
const REVIEW_INTERVAL: Duration = Duration::from_millis(250);
/// During shutdown, connections get this long to finish their requests.
const DRAIN: Duration = Duration::from_secs(1);
/// The length of the magic that begins a handshake of logdrive's frames.
const MAGIC_BYTES: usize = 4;
/// The most connections that wait for one core to take them over.
const HANDED_OVER_MAX: usize = 64;

/// A connection for another core, with what it has sent.
type HandOver = (Detached, Vec<u8>);
type Cores = Arc<[Mutex<mpsc::Sender<HandOver>>]>;

/// Binds the address, and returns the service for each core.
pub fn bind(
    product: Product,
    config: &FrontDoorConfig,
    resources: &ResourceLimits,
    security: Arc<Security>,
    observer: Arc<dyn Observer>,
    catalog: CatalogService,
    needs_admin: Vec<NeedsAdmin>,
) -> Result<Box<Service>, FrontDoorError> {
    let cores = config.cores;
    let listeners = Mutex::new(listen::share(listen::listen_with_retry(config.listen)?, cores)?);
    let shared = Arc::new(Shared {
        product,
        limits: config.limits.clone(),
        files_reserved: resources.files_reserved,
        memory: Memory::new(resources.memory_bytes_max),
        counters: (0..cores).map(|_| Counters::default()).collect(),
        security,
        observer,
        catalog,
        needs_admin,
    });
    shared.observer.attach(ClientMeter::new(&shared.counters, &shared.security, None));
    let cores = Cores::from_iter((0..cores).map(|_| Mutex::new(mpsc::channel(0).0)));
    Ok(Box::new(move |client| {
        let listener = lock(&listeners).pop().expect("there is a listener for each core");
        Box::pin(run(client, shared.clone(), listener, cores.clone()))
    }))
}

async fn run(client: CoreClient, shared: Arc<Shared>, listener: TcpListener, cores: Cores) {
    let table = Table::new(client.clone(), shared.clone());
    let take_over = async {
        let (sender, mut handed) = mpsc::channel(HANDED_OVER_MAX);
        *lock(&cores[usize::from(client.core().0)]) = sender;
        while let Some((detached, received)) = handed.next().await {
            if let Some(connection) = table.attach(detached) {
                client.spawn(requests::serve(connection, received));
            }
        }
    };
    let review = async {
        loop {
            client.sleep_coarse(REVIEW_INTERVAL).await;
            table.tick();
            shared.security.counters.plain_peer_links.store(client.plain_links(), Ordering::Relaxed);
        }
    };
    or(client.stopping(), or(or(review, take_over), accept(&client, &shared, &table, listener, &cores)))
        .await;
    // Leadership has moved, so the remaining requests are soon answered.
    table.end_inputs();
    let end = Moment(client.now_nanos()).after(DRAIN);
    while !table.is_empty() && Moment(client.now_nanos()) < end {
        client.sleep(TICK).await;
    }
    table.close_all();
}

async fn accept(
    client: &CoreClient,
    shared: &Shared,
    table: &Rc<Table>,
    listener: TcpListener,
    cores: &Cores,
) {
    let listener = client.socket(listener);
    for round in 1_u64.. {
        if round.is_multiple_of(ACCEPTS_PER_POLL) {
            yield_now().await;
        }
        match poll_fn(|context| listener.poll_accept(context)).await.map(|socket| table.admit(socket)) {
            // An error ends the connection, and concerns nobody else.
            Ok(Some(connection)) => {
                let served = serve(connection, cores.clone());
                client.spawn(async move { _ = served.await });
            }
            Ok(None) => {}
            Err(error) => {
                shared.security.on_accept_failed(Moment(client.now_nanos()), &error);
                client.sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve(connection: Rc<Connection>, cores: Cores) -> io::Result<()> {
    let mut received = connection.establish().await?;
    fill(&connection, &mut received, MAGIC_BYTES).await?;
    if matches!(handshake_len(&received[..MAGIC_BYTES]), Err(HandshakeError::Magic { .. })) {
        return commands::serve(&connection, received).await;
    }
    if let Err(full) = connection.check_place(None) {
        return connection.write_all(format!("-{full}\r\n").as_bytes()).await;
    }
    let read_target = async {
        fill(&connection, &mut received, HANDSHAKE_HEADER_LEN).await?;
        if matches!(Message::announced_len(&received), Ok(Some(Target::BYTES))) {
            fill(&connection, &mut received, Target::BYTES).await?;
        }
        Ok(())
    };
    let timeout = connection.shared().security.policy().login_timeout;
    let time_out = async {
        connection.client().sleep(timeout).await;
        Err(io::Error::from(io::ErrorKind::TimedOut))
    };
    or(read_target, time_out).await?;
    let Some(Target { node, core: Some(core) }) = Target::decode(&received) else {
        requests::serve(connection, received).await;
        return Ok(());
    };
    // The client does without a connection that is dropped here.
    if let Some(core) = cores.get(usize::from(core.0)).filter(|_| node == connection.client().node()) {
        let _ = lock(core).try_send((connection.detach()?, received));
    }
    Ok(())
}

/// Reads until `received` has at least `len` bytes.
async fn fill(connection: &Connection, received: &mut Vec<u8>, len: usize) -> io::Result<()> {
    while received.len() < len {
        let mut more = [0; Target::BYTES];
        match connection.read(&mut more).await? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            count => received.extend_from_slice(&more[..count]),
        }
    }
    Ok(())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
