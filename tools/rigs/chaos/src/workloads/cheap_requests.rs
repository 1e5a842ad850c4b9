//! Requests that touch a few elements of large collections. Release 5fc7dd0 served them, so no estimate of their cost may refuse them.

use anyhow::Result;

use super::ballast::noise;
use super::tags::tags;
use crate::client::{Client, Command, Outcome, Reply, command};
use crate::report::{count, retry, violation};

const MEMBER_BYTES: usize = 4000;
const MEMBERS_PER_COMMAND: usize = 50;
/// They make a set of 12 MB.
const COMMANDS: usize = 60;

pub(crate) fn check_cheap_requests(client: &mut Client) -> Result<()> {
    let tag = tags(client.options).remove(0);
    let [large, few, result] = ["large", "few", "result"].map(|name| format!("{tag}{name}"));
    let padding = noise(&mut client.rng, MEMBER_BYTES);
    for batch in 0..COMMANDS {
        let members = (0..MEMBERS_PER_COMMAND).map(|member| format!("{batch}-{member}{padding}"));
        client.insist(&tag, &[command!["SADD", large].into_iter().chain(members).collect()])?;
    }
    client.insist(&tag, &[command!["SADD", few, format!("0-0{padding}"), "x", "y"]])?;
    let script = "for _ = 1, 500 do redis.call('sintercard', 2, KEYS[1], KEYS[1], 'limit', 1) end return 1";
    let requests: [Vec<Command>; 4] = [
        vec![command!["SINTER", few, large]; 26],
        vec![command!["SINTERSTORE", result, few, large]; 26],
        vec![command!["SSCAN", large, 0, "COUNT", 2]; 65],
        vec![command!["EVAL", script, 1, large]],
    ];
    for commands in requests {
        // Only ERR is final. Anything else may pass.
        let refusal = retry(client.options.long_patience(), || match client.transaction(&tag, &commands) {
            Outcome::Done(reply) => {
                Ok(reply.items().iter().find(|item| matches!(item, Reply::Error(_))).cloned())
            }
            Outcome::Refused(text) if text.starts_with("ERR") => Ok(Some(Reply::Error(text))),
            outcome => anyhow::bail!("{outcome:?}"),
        })?;
        match refusal {
            None => count("cheap requests", "served"),
            Some(error) => violation(
                "cheap requests",
                format_args!("{} times {:?}: {error:?}", commands.len(), commands[0]),
            ),
        }
    }
    Ok(())
}
