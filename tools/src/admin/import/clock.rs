//! The target cluster's time. An expiry is written as a time on that clock, so it depends neither on how long the copy takes nor on the
//! clocks of the source and of this machine.

use std::time::{Duration, Instant};

use redis::RedisResult;
use redis::cluster::ClusterConnection;
use redis::cluster_routing::{RoutingInfo, SingleNodeRoutingInfo};

/// The cluster is asked again after this long, because clocks run at different rates.
const READING_AGE_MAX: Duration = Duration::from_secs(10);

/// The last reading in milliseconds since 1970, and when it arrived.
#[derive(Default)]
pub(super) struct Clock(Option<(u64, Instant)>);

impl Clock {
    /// The cluster's time, or up to a round trip less.
    #[allow(clippy::disallowed_methods, reason = "keys expire in real time")]
    pub(super) fn now(&mut self, cluster: &mut ClusterConnection) -> RedisResult<u64> {
        if let Some((time, at)) = self.0.filter(|(_, at)| at.elapsed() < READING_AGE_MAX) {
            return Ok(time + at.elapsed().as_millis() as u64);
        }
        let any_node = RoutingInfo::SingleNode(SingleNodeRoutingInfo::Random);
        let (seconds, micros): (u64, u64) =
            redis::from_redis_value(cluster.route_command(&redis::cmd("TIME"), any_node)?)?;
        Ok(self.0.insert((seconds * 1_000 + micros / 1_000, Instant::now())).0)
    }
}
