//! `[clients]`: the limits for clients, and how the Redis frontend reads.

use logdrive::kv::COLLECTION_LIMITS;
use logdrive_config::Check;
use serde::Deserialize;
use toml::Spanned;

use crate::base::units::Bytes;
use crate::limits::ResourceLimits;

/// The fields of [`crate::limits::Limits`] and [`ResourceLimits`] in one table. With `#[serde(flatten)]`, errors would lose their position.
#[derive(Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Limits {
    connections_max: u32,
    memory_bytes_max: u64,
    files_reserved: u32,
    pipeline_requests_max: u32,
    pipeline_bytes_max: u32,
    output_bytes_max: u32,
    unread_bytes_max: u64,
    unread_bytes_sum_max: u64,
    subscriber_bytes_max: u64,
    arguments_max: u32,
    request_bytes_max: u32,
    parked_requests_max: u32,
    parked_bytes_max: u64,
    park_ms: u64,
    busy_ms: u64,
    script_work_max: u64,
    collection_bytes_max: Option<Spanned<Bytes>>,
    pub(super) lease_reads: bool,
    pub(super) large_write_percent: Option<Spanned<u64>>,
}

impl Default for Limits {
    fn default() -> Limits {
        let (limits, resources) = (crate::limits::Limits::default(), ResourceLimits::default());
        Limits {
            connections_max: limits.connections_max,
            memory_bytes_max: resources.memory_bytes_max,
            files_reserved: resources.files_reserved,
            pipeline_requests_max: limits.pipeline_requests_max,
            pipeline_bytes_max: limits.pipeline_bytes_max,
            output_bytes_max: limits.output_bytes_max,
            unread_bytes_max: resources.unread_bytes_max,
            unread_bytes_sum_max: resources.unread_bytes_sum_max,
            subscriber_bytes_max: resources.subscriber_bytes_max,
            arguments_max: limits.arguments_max,
            request_bytes_max: limits.request_bytes_max,
            parked_requests_max: limits.parked_requests_max,
            parked_bytes_max: limits.parked_bytes_max,
            park_ms: limits.park_ms,
            busy_ms: limits.busy_ms,
            script_work_max: resources.script_work_max,
            collection_bytes_max: None,
            lease_reads: false,
            large_write_percent: None,
        }
    }
}

impl Limits {
    pub(super) fn frontend(&self) -> crate::limits::Limits {
        crate::limits::Limits {
            connections_max: self.connections_max,
            pipeline_requests_max: self.pipeline_requests_max,
            pipeline_bytes_max: self.pipeline_bytes_max,
            output_bytes_max: self.output_bytes_max,
            arguments_max: self.arguments_max,
            request_bytes_max: self.request_bytes_max,
            parked_requests_max: self.parked_requests_max,
            parked_bytes_max: self.parked_bytes_max,
            park_ms: self.park_ms,
            busy_ms: self.busy_ms,
        }
    }

    pub(super) fn resources(&self, check: &mut Check<'_>) -> ResourceLimits {
        let mut resources = ResourceLimits::default();
        resources.memory_bytes_max = self.memory_bytes_max;
        resources.files_reserved = self.files_reserved;
        resources.unread_bytes_max = self.unread_bytes_max;
        resources.unread_bytes_sum_max = self.unread_bytes_sum_max;
        resources.script_work_max = self.script_work_max;
        resources.subscriber_bytes_max = self.subscriber_bytes_max;
        let (key, bytes) = ("clients.collection_bytes_max", &mut resources.collection_bytes_max);
        check.size(
            key,
            &self.collection_bytes_max,
            *COLLECTION_LIMITS.start(),
            *COLLECTION_LIMITS.end(),
            bytes,
        );
        if let Some(written) = self.collection_bytes_max.as_ref().filter(|_| !bytes.is_power_of_two()) {
            check
                .refuse(
                    written.span(),
                    format!("`{key}` is {}; it must be a power of two", written.get_ref()),
                )
                .set_help(format!("write \"{}\"", Bytes(bytes.next_power_of_two())));
        }
        resources
    }
}
