//! CLIENT LIST, INFO and KILL. Each connection belongs to one core, but these commands cover the whole node.

use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::clients::{Client, is_pubsub_type};
use crate::commands::SYNTAX;
use crate::connection::{Closing, Connection};
use crate::context::CoreContext;

/// The clients that CLIENT KILL selects.
#[derive(Default)]
struct Filter {
    id: Option<u64>,
    from: Option<String>,
    to: Option<String>,
    user: Option<String>,
    is_subscribed: Option<bool>,
    /// Spare the calling client.
    skips_me: bool,
}

impl Filter {
    fn read(arguments: Arguments<'_>) -> Result<Filter, &'static str> {
        let text = |bytes: &[u8]| Some(String::from_utf8_lossy(bytes).into_owned());
        let mut filter = Filter { skips_me: true, ..Filter::default() };
        let mut options = arguments.from(2);
        while let Some(option) = options.next() {
            let value = options.next().ok_or(SYNTAX)?;
            match option.to_ascii_lowercase().as_slice() {
                b"id" => {
                    let id = decimal(value).and_then(|id| u64::try_from(id).ok());
                    filter.id = Some(id.ok_or("ERR client-id should be greater than 0")?);
                }
                b"addr" => filter.from = text(value),
                b"user" => filter.user = text(value),
                b"laddr" => filter.to = text(value),
                b"skipme" if is(value, "yes") || is(value, "no") => filter.skips_me = is(value, "yes"),
                b"type" => filter.is_subscribed = Some(is_pubsub_type(value).ok_or(SYNTAX)?),
                _ => return Err(SYNTAX),
            }
        }
        Ok(filter)
    }

    fn fits(&self, client: &Client, me: u64) -> bool {
        let (from, to) = client.addresses();
        self.id.is_none_or(|id| id == client.id)
            && self.from.as_ref().is_none_or(|wanted| *wanted == from)
            && self.to.as_ref().is_none_or(|wanted| *wanted == to)
            && self.user.as_ref().is_none_or(|wanted| client.is_user(wanted))
            && self.is_subscribed.is_none_or(|wanted| wanted == client.is_subscribed())
            && !(self.skips_me && client.id == me)
    }
}

impl Connection {
    /// CLIENT LIST.
    pub(crate) fn list_clients<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        is_listed: impl Fn(&Client) -> bool,
    ) {
        let mut text = String::new();
        let all = context.shared.clients.all();
        all.iter().filter(|client| is_listed(client)).for_each(|client| client.write(now, &mut text));
        self.reply(context, |writer| writer.verbatim(text.as_bytes()));
    }

    /// CLIENT INFO.
    pub(crate) fn describe_client<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        let mut text = String::new();
        self.info.write(now, &mut text);
        self.reply(context, |writer| writer.verbatim(text.as_bytes()));
    }

    /// CLIENT KILL.
    pub(crate) fn kill_clients<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let address = (arguments.len() == 3).then(|| String::from_utf8_lossy(arguments.get(2)).into_owned());
        let filter = match address.clone() {
            Some(from) => Ok(Filter { from: Some(from), ..Filter::default() }),
            None => Filter::read(arguments),
        };
        let filter = match filter {
            Ok(filter) => filter,
            Err(text) => return self.error(context, text),
        };
        let shared = context.shared.clone();
        let all = shared.clients.all();
        let killed = all.iter().filter(|client| filter.fits(client, self.client));
        let killed = killed.inspect(|client| client.kill()).count();
        match address {
            Some(_) if killed == 0 => self.error(context, "ERR No such client"),
            Some(_) => self.ok(context),
            None => self.reply(context, |writer| writer.integer(killed as i64)),
        }
        if self.info.is_killed() {
            // Send the reply before closing.
            self.closing = Closing::AfterReplies;
        }
        shared.clients.announce_kills();
    }
}
