//! A node's list of its slowest requests.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use logdrive_db::{Error, Login, Machine, Rows, RowsMut, Server};
use logdrive_testkit_base::wait::wait_for;

use crate::cluster::Cluster;
use crate::remote::write_accounts;

/// Sleeps 100 ms for each byte of a request.
struct Sleeper;

impl Machine for Sleeper {
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        self.query(key, command, rows)
    }

    fn query(&self, _key: &[u8], query: &[u8], _rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        std::thread::sleep(Duration::from_millis(100 * query.len() as u64));
        Ok(Vec::new())
    }
}

#[tokio::test]
#[ignore = "long"]
async fn slow_calls_are_listed_without_being_sampled_and_only_readers_see_their_escaped_keys() {
    let cluster = Cluster::describe(1, "[security]\naccounts = \"accounts.toml\"\n");
    let config = std::fs::read_to_string(cluster.config(0)).unwrap();
    std::fs::write(cluster.config(0), format!("stage_sampling = 1000000\n{config}")).unwrap();
    write_accounts(&cluster, &["read", "admin"]);
    Server::new(Sleeper).init(cluster.config(0)).unwrap();
    let node = Server::new(Sleeper).start(cluster.config(0)).unwrap();
    let reader = cluster.client(Login::default().account("read", "read")).await;
    reader.read(b"secret\x1b[2J\x9b", "z").await.unwrap();
    reader.scan("secret scan", None).next().await.unwrap();
    node.client().write("secret".repeat(100), "z").await.unwrap();

    let list = |user: &str| {
        let (mut stream, mut reply) = (TcpStream::connect(&cluster.addresses[0]).unwrap(), String::new());
        write!(stream, "AUTH {user} {user}\r\nLOGDRIVE SLOW\r\nQUIT\r\n").unwrap();
        stream.read_to_string(&mut reply).unwrap();
        reply
    };
    let listed =
        wait_for("all three", || Some(list("read")).filter(|it| it.matches("\"secret").count() >= 3));
    let code_us = |kind: &str, key: &str| -> u64 {
        let request =
            listed.split("{\"node\"").find(|it| it.contains(&format!("\"{kind}\"")) && it.contains(key));
        request.expect(&listed).split_once("\"code\":").unwrap().1.split(',').next().unwrap().parse().unwrap()
    };
    assert!(code_us("read", r#""secret\\x1b[2J\\x9b""#) > 90_000, "{listed}");
    assert!(code_us("write", r#"secr","is_key_cut":true"#) > 90_000, "{listed}");
    assert_eq!(code_us("scan", "secret scan"), 0);
    let hidden = list("admin");
    assert!(hidden.contains("\"is_key_hidden\":true") && !hidden.contains("secret"), "{hidden}");
    assert!(list("nobody").contains("NOAUTH"));
}
