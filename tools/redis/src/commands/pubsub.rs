//! The commands of publish and subscribe, and RESET.

use logdrive_port::resp::request::{Arguments, is};
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::connection::Connection;
use crate::connection::in_progress::Watched;
use crate::context::CoreContext;
use crate::pubsub::{Action, CHANGE_WORK, Kind, Publication, SLICE_WORK, Topic};
use crate::slots::common_slot;
use crate::table::{Command, FULL_NAME_IF_SUBSCRIBED, WHILE_SUBSCRIBED};

/// The work between two slices beyond which PUBSUB CHANNELS is refused. That allows for about 300,000 short names.
const LIST_WORK_MAX: u64 = 32 * SLICE_WORK;

const TOO_MANY_CHANNELS: &str =
    "ERR this node has too many channels to list them at once; ask for single ones with PUBSUB NUMSUB";

impl Connection {
    /// Refuses what a subscriber may not do in RESP2, where it could not tell replies from messages. Returns whether it did.
    pub(super) fn refuses_as_subscriber<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        command: &Command,
        arguments: Arguments<'_>,
    ) -> bool {
        if command.has(WHILE_SUBSCRIBED) {
            return false;
        }
        let mut name = command.name.as_bytes().to_vec();
        if command.has(FULL_NAME_IF_SUBSCRIBED) {
            name.push(b'|');
            name.extend(arguments.get(1).iter().take(32).map(u8::to_ascii_lowercase));
        }
        // Client libraries recognise this text.
        let rest =
            b"': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context";
        self.error(context, [b"ERR Can't execute '", &name[..], rest].concat());
        true
    }

    /// PING of a subscriber in RESP2, whose reply has the form of a message.
    pub(super) fn ping_as_subscriber<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        self.reply(context, |writer| {
            writer.array(2);
            writer.bulk("pong");
            writer.bulk(arguments.from(1).next().unwrap_or_default());
        });
    }

    /// SUBSCRIBE, UNSUBSCRIBE, and their forms for patterns and shard channels.
    pub(super) fn change_subscriptions<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        (is_subscribing, kind): (bool, Kind),
        arguments: Arguments<'_>,
    ) {
        let action = match arguments.len() {
            1 => Action::UnsubscribeAll(kind),
            _ if kind == Kind::Shard && common_slot(arguments.from(1)).is_none() => {
                return self.cross_slot(context);
            }
            _ if is_subscribing => Action::Subscribe(kind),
            _ => Action::Unsubscribe(kind),
        };
        if let Some(text) = arguments.from(1).find_map(|name| kind.refusal_of(name)) {
            return self.error(context, text);
        }
        self.submit_change(
            context,
            now,
            action,
            arguments.from(1).map(|name| Topic::new(kind, name)).collect(),
        );
    }

    pub(super) fn reset_command<B: Backend>(&mut self, context: &mut CoreContext<B>, now: Moment) {
        (self.transaction, self.watched) = (None, Watched::default());
        self.submit_change(context, now, Action::Reset, [].into());
    }

    /// PUBLISH and SPUBLISH.
    pub(super) fn publish_command<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        is_shard: bool,
        arguments: Arguments<'_>,
    ) {
        if let Some(text) = Kind::Channel.refusal_of(arguments.get(1)) {
            return self.error(context, text);
        }
        let publication = Publication::new(is_shard, arguments.get(1), arguments.get(2));
        self.queue_publications(context, now, publication.encoded(), true);
        self.advance(context);
    }

    /// PUBSUB, which covers all cores of this node.
    pub(super) fn pubsub_command<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        arguments: Arguments<'_>,
    ) {
        let sub = arguments.get(1).to_ascii_lowercase();
        let kind = if sub.starts_with(b"shard") { Kind::Shard } else { Kind::Channel };
        let shared = context.shared.clone();
        // Clients add up the counts of all addresses in the slot map. A leader has two there, and must count once.
        let share =
            i64::from(!(self.to_replica && context.topology.groups().any(|group| context.leads(group))));
        match (sub.as_slice(), arguments.len()) {
            (b"numpat", 2) => {
                self.reply(context, |writer| {
                    writer.integer(share * shared.hub.table().count(Kind::Pattern) as i64)
                });
            }
            (b"numpat", _) => self.wrong_sub_arity(context, "pubsub", &sub),
            (b"numsub" | b"shardnumsub", len) => self.reply(context, |writer| {
                writer.array(2 * (len - 2));
                for name in arguments.from(2) {
                    writer.bulk(name);
                    writer.integer(share * shared.hub.table().subscribers(Topic::new(kind, name).bytes()));
                }
            }),
            (b"channels" | b"shardchannels", 2 | 3) => {
                self.list_channels(context, kind, arguments.from(2).next())
            }
            (b"channels" | b"shardchannels", _) => {
                let start = b"ERR unknown subcommand or wrong number of arguments for '";
                self.error(context, [start, arguments.get(1), b"'. Try PUBSUB HELP."].concat());
            }
            _ if is(&sub, "help") && arguments.len() > 2 => self.wrong_sub_arity(context, "pubsub", &sub),
            _ => self.unknown_subcommand(context, arguments),
        }
        context.spend(CHANGE_WORK / 4 * arguments.len() as u64);
        if context.channels.is_spent() {
            self.yield_slice(context);
        }
    }

    fn list_channels<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        kind: Kind,
        pattern: Option<&[u8]>,
    ) {
        if let Some(text) = pattern.and_then(|pattern| Kind::Pattern.refusal_of(pattern)) {
            return self.error(context, text);
        }
        let found =
            context.shared.hub.table().channels(kind, pattern, &mut context.channels.work, LIST_WORK_MAX);
        let Some(found) = found else { return self.error(context, TOO_MANY_CHANNELS) };
        self.reply(context, |writer| {
            writer.array(found.len());
            found.iter().for_each(|topic| writer.bulk(topic.name()));
        });
    }
}
