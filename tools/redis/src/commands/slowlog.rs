//! SLOWLOG: commands that took long from arrival to reply. That includes waiting for a leader, the network and a majority's
//! disks, since the client waits for those too.

use logdrive_port::resp::request::{Arguments, decimal, is};

use crate::backend::Backend;
use crate::connection::Connection;
use crate::context::CoreContext;

/// The default count of SLOWLOG GET.
const SHOWN: usize = 10;

impl Connection {
    /// SLOWLOG GET [count], LEN and RESET.
    pub(crate) fn slowlog_command<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let (sub, shared) = (arguments.get(1), context.shared.clone());
        let mut kept = shared.slow.entries();
        match arguments.len() {
            2 if is(sub, "len") => self.reply(context, |writer| writer.integer(kept.len() as i64)),
            2 if is(sub, "reset") => {
                kept.clear();
                self.ok(context);
            }
            2 | 3 if is(sub, "get") => {
                let count = if arguments.len() == 3 { decimal(arguments.get(2)) } else { Some(SHOWN as i64) };
                let count = match count {
                    Some(-1) => kept.len(),
                    Some(count @ 0..) => (count as usize).min(kept.len()),
                    _ => return self.error(context, "ERR count should be greater than or equal to -1"),
                };
                self.reply(context, |writer| {
                    writer.array(count);
                    for slow in kept.iter().take(count) {
                        writer.array(6);
                        writer.integer(slow.id as i64);
                        writer.integer(slow.at as i64);
                        writer.integer(slow.took.as_micros() as i64);
                        writer.array(slow.words.len());
                        slow.words.iter().for_each(|word| writer.bulk(word));
                        writer.bulk(&slow.client);
                        writer.bulk(&slow.client_name);
                    }
                });
            }
            _ => self.unknown_subcommand(context, arguments),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::fake::fixture;

    #[test]
    fn slow_commands_are_logged_with_details() {
        let (mut fixture, key) = fixture();
        fixture.ask(key, "SET quick 1");
        fixture.send(key, format!("SET slow {}\r\n", "x".repeat(200)));
        fixture.pass(150);
        fixture.answer_all();
        fixture.received(key);
        assert_eq!(fixture.ask(key, "SLOWLOG LEN"), ":1\r\n");
        let slow = fixture.ask(key, "SLOWLOG GET");
        assert!(slow.contains("150000\r\n*3\r\n$3\r\nset\r\n$4\r\nslow\r\n"), "{slow}");
        assert!(slow.contains("x... (72 more bytes)"), "{slow}");
        assert_eq!(fixture.ask(key, "SLOWLOG RESET") + &fixture.ask(key, "SLOWLOG LEN"), "+OK\r\n:0\r\n");
    }
}
