//! AUTH, HELLO and ACL.

use std::net::SocketAddr;

use logdrive_port::resp::request::{Arguments, decimal, is};
use logdrive_port::security::admission::{NO_ACCOUNTS, THROTTLED, WRONG_PASSWORD};
use logdrive_port::security::{Account, Attempt, DEFAULT_USER, Right, Rights, User, Verdict};
use logdrive_shard::Moment;

use crate::backend::Backend;
use crate::commands::{BAD_NAME, SYNTAX};
use crate::connection::Connection;
use crate::connection::barrier::BarrierKind;
use crate::connection::in_progress::{Hello, Login};
use crate::context::CoreContext;
use crate::info::REDIS_VERSION;
use crate::pipeline::Seq;
use crate::resp::reply::{Protocol, Writer};

// Client libraries recognise the next two by their text.
const NO_PASSWORD_SET: &str = "ERR AUTH <password> called without any password configured for the default user. Are you sure your configuration is correct?";
const HELLO_NEEDS_LOGIN: &str = "NOAUTH HELLO must be called with the client already authenticated, otherwise use HELLO <proto> AUTH <user> <pass>";
const READ_ONLY_ACL: &str =
    "ERR accounts are kept in a file: change it with `logdrive account` and copy it to all nodes";

impl Connection {
    /// `AUTH [user] password`
    pub(crate) fn auth<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        match arguments.len() {
            2 if context.admission.policy.accounts().is_none() => self.error(context, NO_PASSWORD_SET),
            2 => self.log_in(context, DEFAULT_USER.as_bytes(), arguments.get(1), None),
            3 => self.log_in(context, arguments.get(1), arguments.get(2), None),
            _ => self.error(context, SYNTAX),
        }
    }

    /// `HELLO [protocol [AUTH user password] [SETNAME name]]`
    pub(crate) fn hello<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        let protocol = match arguments.from(1).next().map(decimal) {
            None => self.protocol,
            Some(Some(2)) => Protocol::Resp2,
            Some(Some(3)) => Protocol::Resp3,
            Some(Some(_)) => return self.error(context, "NOPROTO unsupported protocol version"),
            Some(None) => {
                return self.error(context, "ERR Protocol version is not an integer or out of range");
            }
        };
        let (mut name, mut login, mut options) = (None, None, arguments.from(2));
        while let Some(option) = options.next() {
            if is(option, "auth") && options.len() >= 2 {
                login = options.next().zip(options.next());
            } else if is(option, "setname")
                && let Some(wanted) = options.next()
            {
                if !wanted.iter().all(u8::is_ascii_graphic) {
                    return self.error(context, BAD_NAME);
                }
                name = Some(wanted.to_vec());
            } else {
                return self.error(context, [b"ERR Syntax error in HELLO option '", option, b"'"].concat());
            }
        }
        let hello = Some(Hello { protocol, name });
        match login {
            Some((user, password)) => self.log_in(context, user, password, hello),
            None if self.access.rights.is_none() => self.error(context, HELLO_NEEDS_LOGIN),
            None => {
                let reply = self.complete_hello(hello);
                self.reply(context, |writer| writer.encoded(&reply));
            }
        }
    }

    fn log_in<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        user: &[u8],
        password: &[u8],
        hello: Option<Hello>,
    ) {
        let policy = &context.admission.policy;
        if user == DEFAULT_USER.as_bytes() && !policy.requires_login() {
            // As in Redis, any password will do. It proves nothing, so the client counts as not logged in.
            self.set_user(context, self.seen_at, None);
            let reply = self.complete_hello(hello);
            return self.reply(context, |writer| writer.encoded(&reply));
        }
        if policy.accounts().is_none() {
            return self.error(context, if hello.is_some() { WRONG_PASSWORD } else { NO_ACCOUNTS });
        }
        let user = policy.user(String::from_utf8_lossy(user).into_owned());
        self.access.login = Some(Box::new(Login { user, password: password.to_vec(), hello }));
        self.submit_barrier(context, BarrierKind::Login);
    }

    /// The login has become the oldest request.
    pub(crate) fn start_login<B: Backend>(&mut self, context: &mut CoreContext<B>, seq: Seq) {
        let login = self.access.login.as_mut().expect("the barrier was made with its login");
        let from = self.info.address().parse().ok().map(|address: SocketAddr| address.ip());
        let attempt =
            Attempt { from, user: login.user.name.clone(), password: std::mem::take(&mut login.password) };
        self.outstanding += 1;
        context.admission.logins_wanted.push((self.key, seq, attempt));
    }

    /// The password was checked. A failure leaves the connection as it was.
    pub(crate) fn on_login<B: Backend>(
        &mut self,
        context: &mut CoreContext<B>,
        now: Moment,
        seq: Seq,
        verdict: Verdict,
    ) {
        self.outstanding -= 1;
        let (Some(_), Some(login)) = (self.barrier.take(), self.access.login.take()) else { return };
        // The account may have been removed or replaced meanwhile.
        if verdict == Verdict::Accepted && context.admission.policy.rights_of(Some(&login.user)).is_some() {
            self.set_user(context, now, Some(login.user));
            let reply = self.complete_hello(login.hello);
            self.pipeline.expect(seq).protocol = self.protocol;
            self.answer(context, seq, true, |writer| writer.encoded(&reply));
        } else {
            let text = if verdict == Verdict::Throttled { THROTTLED } else { WRONG_PASSWORD };
            self.answer(context, seq, false, |writer| writer.error(text));
        }
        self.advance(context);
    }

    fn set_user<B>(&mut self, context: &mut CoreContext<B>, now: Moment, user: Option<User>) {
        self.access.user = user;
        self.info.set_user(self.access.user());
        self.review_access(context, now);
    }

    /// Applies a HELLO and returns its encoded reply, or that of AUTH.
    fn complete_hello(&mut self, hello: Option<Hello>) -> Vec<u8> {
        let Some(Hello { protocol, name }) = hello else { return b"+OK\r\n".to_vec() };
        if let Some(name) = name {
            self.info.set_name(&name);
            self.name = name;
        }
        self.protocol = protocol;
        let (mut reply, role) = (Vec::new(), if self.to_replica { "replica" } else { "master" });
        write_hello(&mut Writer::new(&mut reply, protocol), protocol, self.client as i64, role);
        reply
    }

    /// `ACL WHOAMI | CAT | USERS | LIST | GETUSER name`. Hashes are never shown.
    pub(crate) fn acl_command<B: Backend>(&mut self, context: &mut CoreContext<B>, arguments: Arguments<'_>) {
        let policy = context.admission.policy.clone();
        let open = Account { rights: Rights::ALL, passwords: Vec::new(), no_password: true };
        let open = [(DEFAULT_USER.to_owned(), open)].into();
        let accounts = policy.accounts().map_or(&open, |accounts| &accounts.by_name);
        let sub = arguments.get(1).to_ascii_lowercase();
        match (sub.as_slice(), arguments.len()) {
            (b"whoami", 2) => {
                let user = self.access.user().to_owned();
                self.reply(context, |writer| writer.bulk(user));
            }
            (b"cat", 2) => {
                self.reply(context, |writer| write_list(writer, Rights::ALL.iter().map(Right::name)))
            }
            (b"users", 2) => self.reply(context, |writer| write_list(writer, accounts.keys())),
            (b"list", 2) => {
                let line = |(name, account)| {
                    format!("user {name} {} ~* {}", flags(account).join(" "), rules(account))
                };
                self.reply(context, |writer| write_list(writer, accounts.iter().map(line)));
            }
            (b"getuser", 3) => self.reply(context, |writer| {
                match accounts.get(&*String::from_utf8_lossy(arguments.get(2))) {
                    Some(account) => write_user(writer, account),
                    None => writer.null(),
                }
            }),
            (b"whoami" | b"cat" | b"users" | b"list" | b"getuser", _) => {
                self.wrong_sub_arity(context, "acl", &sub)
            }
            (b"setuser" | b"deluser" | b"save" | b"load", _) => self.error(context, READ_ONLY_ACL),
            _ => self.unknown_subcommand(context, arguments),
        }
    }
}

fn flags(account: &Account) -> &'static [&'static str] {
    if account.no_password { &["on", "nopass"] } else { &["on"] }
}

/// The rights of an account in the notation of Redis.
fn rules(account: &Account) -> String {
    match account.rights {
        Rights::ALL => "+@all".to_owned(),
        rights => rights.iter().fold("-@all".to_owned(), |rules, right| rules + " +@" + right.name()),
    }
}

fn write_list(writer: &mut Writer<'_>, items: impl Iterator<Item = impl AsRef<[u8]>>) {
    let items: Vec<_> = items.collect();
    writer.array(items.len());
    items.iter().for_each(|item| writer.bulk(item));
}

fn write_user(writer: &mut Writer<'_>, account: &Account) {
    writer.map(6);
    for (field, items) in [("flags", flags(account)), ("passwords", &[]), ("selectors", &[])] {
        writer.bulk(field);
        write_list(writer, items.iter());
    }
    for (field, value) in [("commands", rules(account).as_str()), ("keys", "~*"), ("channels", "&*")] {
        writer.bulk(field);
        writer.bulk(value);
    }
}

fn write_hello(writer: &mut Writer<'_>, protocol: Protocol, client: i64, role: &str) {
    writer.map(7);
    for (field, value) in [("server", "redis"), ("version", REDIS_VERSION)] {
        writer.bulk(field);
        writer.bulk(value);
    }
    writer.bulk("proto");
    writer.integer(if protocol == Protocol::Resp3 { 3 } else { 2 });
    writer.bulk("id");
    writer.integer(client);
    for (field, value) in [("mode", "cluster"), ("role", role)] {
        writer.bulk(field);
        writer.bulk(value);
    }
    writer.bulk("modules");
    writer.array(0);
}
