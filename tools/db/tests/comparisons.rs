//! Replicas of rows that differ.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use logdrive::core::DigestHash;
use logdrive::{GroupId, NodeId};
use logdrive_db::{Error, Login, Machine, Rows, RowsMut, Server};
use logdrive_testkit_base::wait::{now, patience, until};

use crate::cluster::Cluster;

/// Stores its own byte, followed by the CRC-32C of that.
struct Sealing(u8);

impl Machine for Sealing {
    fn apply(&self, key: &[u8], _command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        let crc = DigestHash::Crc32c.of(&[self.0]) as u32;
        rows.put(key, &[&[self.0][..], &crc.to_le_bytes()].concat()).map(|()| Vec::new())
    }

    fn query(&self, key: &[u8], _query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Ok(rows.get(key)?.unwrap_or_default())
    }
}

#[tokio::test]
async fn comparison_finds_a_difference_in_values_that_end_with_their_crc() {
    let mut cluster = Cluster::describe(3, "");
    for (at, byte) in [0, 0, 1].into_iter().enumerate() {
        let server = Server::new(Sealing(byte));
        server.init(cluster.config(at)).unwrap();
        cluster.nodes[at] = Some(server.start(cluster.config(at)).unwrap());
    }
    cluster.client(Login::default()).await.write("key", "").await.unwrap();
    let deadline = now() + patience();
    for node in cluster.nodes.iter().flatten().cycle() {
        let result = node.lower().engine().group(GroupId(1)).unwrap().compare(None).await;
        if result.as_ref().is_ok_and(|comparison| comparison.quarantined == [NodeId(3)]) {
            break;
        }
        assert!(now() < deadline, "{result:?}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    // Rows have the default digest of a machine on disk.
    until("only GROUP HASH to differ", || {
        let are_equal = |verb| {
            digest(&cluster.addresses[0], verb).zip(digest(&cluster.addresses[2], verb)).map(|(a, b)| a == b)
        };
        ["DIGEST", "HASH", "DIGEST"].map(are_equal) == [true, false, true].map(Some)
    });
}

fn digest(address: &str, verb: &str) -> Option<String> {
    let mut stream = TcpStream::connect(address).unwrap();
    let words = ["LOGDRIVE", "GROUP", verb, "1"].map(|word| format!("${}\r\n{word}\r\n", word.len()));
    stream.write_all(format!("*4\r\n{}", words.concat()).as_bytes()).unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    lines.next().filter(|head| head.starts_with('$'))?;
    Some(lines.next()?.split_once("\"digest\":")?.1.to_owned())
}
