//! Sessions whose replies exceed the limit.

use logdrive::api::Error;
use logdrive::node::LEVEL_WITH_LIMITS;
use logdrive_shard::{SESSION_REPLY_BYTES_MAX, SessionOp};
use logdrive_testkit::simulated::counting_machine::LOUD;
use logdrive_testkit::simulated::{Setup, ms};

use super::{on_disk, started};

#[test]
fn oversized_reply_affects_only_its_own_retry() {
    let mut cluster = started(Setup { level: LEVEL_WITH_LIMITS, ..on_disk(3) });
    let [modest, greedy] = [(); 2].map(|()| cluster.in_session(1, SessionOp::Open).unwrap());
    let loud = [b"#k", LOUD].concat();
    let calls = [(modest, 1, &b"#k"[..]), (greedy, 1, &loud), (greedy, 2, b"#k")].map(
        |(session, sequence, command)| SessionOp::Command { session, sequence, answered_below: 1, command },
    );
    assert_eq!(calls.map(|op| cluster.in_session(1, op)), [Ok(1), Ok(2), Ok(3)]);
    let dropped = Error::ReplyTooLarge { bytes: 1_120_000, limit: SESSION_REPLY_BYTES_MAX };
    for _ in 0..2 {
        assert_eq!(calls.map(|op| cluster.in_session(1, op)), [Ok(1), Err(dropped), Ok(3)]);
        cluster.run_for(ms(100));
        cluster.power_cycle();
    }
    assert_eq!(cluster.count(1, b'k'), Ok(3));
    cluster.converge(1);
}
