//! A client for a few calls of etcd's rpc.proto. `bench/peers/etcd` compiles this file too.
//!
//! It uses HTTP/2 directly. That takes less of the CPU time that it shares with etcd than a gRPC library, and
//! needs no `protoc`.
#![allow(dead_code, reason = "each of the two programs makes only some of the calls")]

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use h2::client::SendRequest;
use tokio::net::TcpStream;

/// gRPC's compression flag and length.
const PREFIX_BYTES: usize = 5;
/// Large enough that flow control never holds up a reply.
const WINDOW_BYTES: u32 = 64 << 20;
/// etcd refuses writes while it has many entries to apply. They are repeated this often, a millisecond apart.
const REFUSALS_MAX: u32 = 10_000;
/// The fields of a transaction's two branches.
const ON_SUCCESS: u8 = 2;
const ON_FAILURE: u8 = 3;

type Values = Vec<Option<Vec<u8>>>;

/// One connection to a member, which its clones share.
#[derive(Clone)]
pub(crate) struct Connection(SendRequest<Bytes>);

impl Connection {
    pub(crate) async fn open(address: &str) -> Result<Connection> {
        let stream = TcpStream::connect(address)
            .await
            .with_context(|| format!("cannot connect to etcd at {address}"))?;
        stream.set_nodelay(true)?;
        let mut builder = h2::client::Builder::new();
        builder.initial_connection_window_size(WINDOW_BYTES).initial_window_size(WINDOW_BYTES);
        let (sender, driver) = builder.handshake(stream).await?;
        tokio::spawn(driver);
        Ok(Connection(sender))
    }

    /// etcd's version, if this member leads.
    pub(crate) async fn version_of_leader(&self) -> Result<Option<String>> {
        let status = self.call("Maintenance/Status", Vec::new()).await?;
        let leads = field(field(&status, 1)?, 2)? == field(&status, 4)?;
        Ok(leads.then_some(String::from_utf8_lossy(field(&status, 2)?).into_owned()))
    }

    /// It rises by one with each write.
    pub(crate) async fn revision(&self) -> Result<u64> {
        let status = self.call("Maintenance/Status", Vec::new()).await?;
        Ok(integer(field(field(&status, 1)?, 3)?) as u64)
    }

    pub(crate) async fn put(&self, key: &[u8], value: &[u8]) -> Result<()> {
        self.call("KV/Put", message(&[(1, key), (2, value)])).await.map(drop)
    }

    /// One transaction, of at most 128 rows.
    pub(crate) async fn put_all(&self, rows: &[(Vec<u8>, Vec<u8>)]) -> Result<()> {
        let put = |(key, value): &(Vec<u8>, Vec<u8>)| {
            message(&[(2, &message(&[(2, &message(&[(1, key), (2, value)]))]))])
        };
        self.call("KV/Txn", rows.iter().flat_map(put).collect()).await.map(drop)
    }

    /// Replaces the values of `keys` if none has changed since it was read. A failed comparison reads them again in the same call.
    pub(crate) async fn update(
        &self,
        keys: &[&[u8]],
        change: impl Fn(Values) -> Result<Vec<String>>,
    ) -> Result<()> {
        let mut reply = self.call("KV/Txn", reads(ON_SUCCESS, keys, 0)).await?;
        loop {
            let ((revisions, values), mut request) = (versions(&reply)?, reads(ON_FAILURE, keys, 0));
            for ((key, revision), value) in keys.iter().zip(revisions).zip(change(values)?) {
                // The target 2 is the revision of the last change, which field 6 must equal.
                let mut comparison = [&message(&[(3, key)])[..], &[2 << 3, 2, 6 << 3]].concat();
                put_varint(&mut comparison, revision);
                let put = message(&[(2, &message(&[(1, key), (2, value.as_bytes())]))]);
                request.extend(message(&[(1, &comparison), (ON_SUCCESS, &put)]));
            }
            reply = self.call("KV/Txn", request).await?;
            if field(&reply, 2).is_ok_and(|succeeded| succeeded == [1]) {
                return Ok(());
            }
        }
    }

    /// Reads at most 128 keys.
    pub(crate) async fn get_at(&self, revision: u64, keys: &[Vec<u8>]) -> Result<Values> {
        Ok(versions(&self.call("KV/Txn", reads(ON_SUCCESS, keys, revision)).await?)?.1)
    }

    /// A linearizable read of up to `limit` rows. An empty `end` selects only the key `from`.
    pub(crate) async fn range(
        &self,
        from: &[u8],
        end: &[u8],
        limit: usize,
    ) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut request = message(&[(1, from), (2, end)]);
        request.push(3 << 3);
        put_varint(&mut request, limit);
        let reply = self.call("KV/Range", request).await?;
        let (mut rest, mut rows) = (&reply[..], Vec::new());
        while !rest.is_empty() {
            if let (2, row) = next_field(&mut rest)? {
                rows.push((field(row, 1)?.to_vec(), field(row, 5)?.to_vec()));
            }
        }
        Ok(rows)
    }

    async fn call(&self, method: &str, message: Vec<u8>) -> Result<Bytes> {
        let body = Bytes::from([&[0], &(message.len() as u32).to_be_bytes()[..], &message].concat());
        for _ in 0..REFUSALS_MAX {
            let request = http::Request::post(format!("http://etcd/etcdserverpb.{method}"))
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .body(())?;
            let (response, mut output) = self.0.clone().ready().await?.send_request(request, false)?;
            output.send_data(body.clone(), true)?;
            let ((head, mut input), mut reply) = (response.await?.into_parts(), Vec::new());
            while let Some(data) = input.data().await.transpose()? {
                input.flow_control().release_capacity(data.len())?;
                reply.extend_from_slice(&data);
            }
            let trailers = input.trailers().await?.unwrap_or(head.headers);
            let text = |name| trailers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            if text("grpc-status") == "0" {
                ensure!(reply.len() >= PREFIX_BYTES, "etcd's reply to {method} is too short");
                return Ok(Bytes::from(reply).slice(PREFIX_BYTES..));
            }
            ensure!(text("grpc-message").contains("too many requests"), "{method}: {}", text("grpc-message"));
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        bail!("etcd has refused {method} {REFUSALS_MAX} times")
    }
}

/// A branch of a transaction that reads each key. Revision 0 is the latest.
fn reads(branch: u8, keys: &[impl AsRef<[u8]>], revision: u64) -> Vec<u8> {
    let read = |key: &[u8]| {
        let mut range = message(&[(1, key)]);
        range.push(4 << 3);
        put_varint(&mut range, revision as usize);
        message(&[(branch, &message(&[(1, &range)]))])
    };
    keys.iter().flat_map(|key| read(key.as_ref())).collect()
}

/// The revisions and values in the reply to [`reads`].
fn versions(mut reply: &[u8]) -> Result<(Vec<usize>, Values)> {
    let (mut revisions, mut values) = (Vec::new(), Vec::new());
    while !reply.is_empty() {
        if let (3, response) = next_field(&mut reply)? {
            let row = field(field(response, 1)?, 2).unwrap_or_default();
            revisions.push(field(row, 3).map_or(0, integer));
            values.push(field(row, 5).ok().map(Vec::from));
        }
    }
    Ok((revisions, values))
}

/// Encodes fields of bytes, whose numbers are below 16, as a protocol buffer.
fn message(fields: &[(u8, &[u8])]) -> Vec<u8> {
    let mut output = Vec::with_capacity(fields.iter().map(|(_, bytes)| bytes.len() + 8).sum());
    // etcd would take an empty end for no end, and visit all later keys.
    for (number, bytes) in fields.iter().filter(|(_, bytes)| !bytes.is_empty()) {
        output.push(number << 3 | 2);
        put_varint(&mut output, bytes.len());
        output.extend_from_slice(bytes);
    }
    output
}

fn put_varint(output: &mut Vec<u8>, mut value: usize) {
    while value >= 0x80 {
        output.push(value as u8 | 0x80);
        value >>= 7;
    }
    output.push(value as u8);
}

fn integer(varint: &[u8]) -> usize {
    varint.iter().rev().fold(0, |value, byte| value << 7 | usize::from(byte & 0x7f))
}

/// The first field with this number.
fn field(mut message: &[u8], number: usize) -> Result<&[u8]> {
    loop {
        let (found, bytes) = next_field(&mut message)?;
        if found == number {
            return Ok(bytes);
        }
    }
}

/// Takes a field, and returns its number and bytes. An integer stays encoded.
fn next_field<'a>(input: &mut &'a [u8]) -> Result<(usize, &'a [u8])> {
    let varint = |input: &mut &'a [u8]| input.split_off(..=input.iter().position(|byte| *byte < 0x80)?);
    let field = varint(input).map(integer).and_then(|tag| match (tag & 7, varint(input)?) {
        (0, encoded) => Some((tag >> 3, encoded)),
        (2, length) => Some((tag >> 3, input.split_off(..integer(length))?)),
        _ => None,
    });
    field.context("etcd's reply is malformed or lacks a field")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_behind_integers_and_cut_ones_are_errors() {
        let encoded = [&[0x10, 0x96, 0x01][..], &message(&[(1, b"key"), (2, b""), (5, &[7; 300])])].concat();
        assert_eq!(encoded[3..11], *b"\x0a\x03key\x2a\xac\x02");
        assert_eq!(field(&encoded, 2).unwrap(), [0x96, 0x01]);
        assert_eq!(field(&encoded, 5).unwrap(), [7; 300]);
        assert!((0..encoded.len()).all(|length| field(&encoded[..length], 5).is_err()));
    }
}
