//! Forwarded requests follow the cluster's TLS mode.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "a test in real time, which a panic fails"
)]

use std::net::TcpListener;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use logdrive::api::{Error, GroupOperation, ReadPolicy};
use logdrive::kv::{KvMachine, Query};
use logdrive::runtime::{Engine, TlsMode};
use logdrive::{GroupId, NodeId};
use logdrive_testkit::threads::{CLUSTER, Cluster};
use logdrive_tls::{Authority, Credentials, NodeTls, node_name};

const NODES: [NodeId; 2] = [NodeId(1), NodeId(2)];

#[test]
fn a_leader_that_requires_tls_takes_requests_only_with_it() {
    let mut cluster = Cluster::on(NODES.map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).into(), 1, 1);
    let tls = NODES.map(|_| Arc::new(NodeTls::new().unwrap()));
    let engines = [0, 1].map(|at| {
        let settings = &mut cluster.settings[at];
        (settings.core.wal.segment_bytes, settings.core.wal.budget_bytes) = (4 << 20, 64 << 20);
        Engine::start_with_tls(settings.clone(), Some(tls[at].clone()), |_| KvMachine::new(), Vec::new())
            .unwrap()
    });
    let ca = Authority::generate(CLUSTER).unwrap();
    let require_tls = |at: usize| {
        let authority = Authority::open(CLUSTER, &ca.key).unwrap();
        let own = authority.issue(&node_name(CLUSTER, NODES[at]), &[], Duration::from_secs(86_400)).unwrap();
        let [ca, certificate, key] = [&ca.certificate, &own.certificate, &own.key].map(String::as_bytes);
        tls[at].set(TlsMode::Require, Credentials::new(CLUSTER, NODES[at], ca, certificate, key).unwrap());
    };
    let (client, end) = (engines[1].client(GroupId(10)), Instant::now() + Duration::from_secs(120));
    let mut query = Vec::new();
    Query::Get { key: b"key" }.encode(&mut query);
    let served_by = |deadline| {
        block_on(client.read_by(ReadPolicy::Linearizable, query.clone(), deadline)).map(|answer| answer.node)
    };

    block_on(client.operate_by(GroupOperation::Create { voters: vec![NODES[0]] }, end)).unwrap();
    assert_eq!(served_by(end), Ok(NODES[0]));
    require_tls(0);
    while served_by(Instant::now() + Duration::from_millis(500)) != Err(Error::Unavailable) {
        assert!(Instant::now() < end, "the plain connection still serves");
    }
    require_tls(1);
    assert_eq!(served_by(end), Ok(NODES[0]));
}
