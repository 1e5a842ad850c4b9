//! A client of the database in `shelf.rs`. `docs/build/tutorial.md` explains it.

use std::process::ExitCode;

use logdrive_db::{Client, Error, Login};

const USAGE: &str = "usage: ask get KEY | put KEY VALUE | add KEY NUMBER [ID] | delete KEY | id KEY | scan FROM END | load COUNT";

async fn ask(words: &[&str]) -> Result<(), Error> {
    let nodes = std::env::var("SHELF").unwrap_or("127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003".into());
    let client = Client::connect_as(nodes.split(','), Login::from_env()?).await?;
    let print = |bytes: Vec<u8>| println!("{}", String::from_utf8_lossy(&bytes));
    match *words {
        ["get", key] => print(client.read(key, "").await?),
        ["put", key, value] => print(client.write(key, format!("put {value}")).await?),
        ["delete", key] => print(client.write(key, "delete").await?),
        ["add", key, amount] => print(client.write(key, format!("add {amount}")).await?),
        ["add", key, amount, id] => {
            print(client.write_with_id(id.parse()?, key, format!("add {amount}")).await?)
        }
        ["id", key] => println!("{}", client.request_id(key).await?),
        ["scan", from, end] => {
            let mut scan = client.scan(from, Some(end.as_bytes()));
            while let Some((key, value)) = scan.next().await? {
                print([key, value].join(&b' '));
            }
        }
        ["load", count] => {
            let count: u64 = count.parse().map_err(Error::rejected)?;
            let key = |number: u64| format!("book-{number:08}");
            client.split_at((1..4).map(|quarter| key(count / 4 * quarter))).await?;
            println!("{} rows", client.load((0..count).map(|number| (key(number), "unread"))).await?);
        }
        _ => return Err(Error::rejected(USAGE)),
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let words = Vec::from_iter(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()));
    let Err(error) = ask(&Vec::from_iter(words.iter().map(String::as_str))).await else {
        return ExitCode::SUCCESS;
    };
    eprintln!("{:?}: {error}", error.kind());
    ExitCode::FAILURE
}
