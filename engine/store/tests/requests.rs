//! Random commands and queries on a few keys.

use logdrive::kv::{AnyCommand, AnyQuery, Command, Condition, ExpireIf, Expiry, Operation, Query};

pub(crate) fn encode<'a>(command: impl Into<AnyCommand<'a>>) -> Vec<u8> {
    let mut payload = Vec::new();
    command.into().encode_timed(&mut payload);
    payload
}

pub(crate) fn request<'a>(query: impl Into<AnyQuery<'a>>) -> Vec<u8> {
    let mut request = Vec::new();
    query.into().encode(&mut request);
    request
}

pub(crate) fn call(operation: Operation, arguments: &[&[u8]]) -> Vec<u8> {
    encode(AnyCommand::Call { operation, arguments })
}

pub(crate) fn set(key: &[u8], value: &[u8], expiry: Expiry) -> Vec<u8> {
    encode(AnyCommand::SetFor { key, value, condition: Condition::Always, get: false, expiry })
}

/// The arguments of an operation: `k` is a key, `m` a member, `n` a small number, `i` a stream id, `?` a star, and what follows `*` is repeated.
fn template(operation: Operation) -> &'static str {
    match operation.name() {
        "hset" | "hmset" => "k * m m",
        "sadd" | "lpush" | "rpush" | "hdel" | "srem" | "zrem" => "k * m",
        "zadd" => "k * n m",
        "hsetnx" => "k m m",
        "hincrby" | "hincrbyfloat" => "k m n",
        "lset" | "lrem" | "zincrby" => "k n m",
        "linsert" => "k BEFORE m m",
        "hscan" | "sscan" | "zscan" => "k 0",
        "smove" => "k k m",
        "lmove" => "k k LEFT RIGHT",
        "rpoplpush" | "rename" | "renamenx" => "k k",
        "copy" => "k k * REPLACE",
        "setbit" => "k n 1",
        "getbit" => "k n",
        "bitcount" => "k n n BIT",
        "bitpos" => "k 1 n",
        "bitop" => "XOR k k k",
        "bitfield" => "k * INCRBY i5 n n",
        "bitfield_ro" => "k * GET u9 n",
        "sinter" | "sunion" | "sdiff" | "sinterstore" | "sunionstore" | "sdiffstore" => "k k k",
        "sintercard" | "zunion" | "zinter" | "zdiff" | "zintercard" => "2 k k",
        "zunionstore" | "zinterstore" | "zdiffstore" => "k 2 k k",
        "lmpop" => "2 k k LEFT",
        "zmpop" => "2 k k MIN",
        "zrangestore" => "k k n n",
        "xadd" => "k MAXLEN n ? m m * m m",
        "xrange" => "k i +",
        "xrevrange" => "k i - COUNT n",
        "xdel" => "k * i",
        "xtrim" => "k MINID ~ i",
        "xread" => "COUNT n STREAMS k k i i",
        "xsetid" => "k i",
        "xgroup" => "CREATE k g i MKSTREAM",
        "xreadgroup" => "GROUP g m COUNT n STREAMS k k > >",
        "xack" => "k g * i",
        "xpending" => "k g IDLE n - + n",
        "xclaim" => "k g m n i i i FORCE",
        "xautoclaim" => "k g m n i",
        "xinfo" => "STREAM k FULL",
        "xpeek" => "k g",
        name if name.contains("lex") => "k - +",
        _ => match operation.arity() {
            2 => "k",
            -2 => "k n",
            3 if operation == Operation::LIndex => "k n",
            3 | -3 => "k m",
            _ => "k n n",
        },
    }
}

/// Draws requests and their parts.
pub(crate) struct Random(logdrive_shard::Random);

impl Random {
    pub(crate) fn new(seed: u64) -> Random {
        Random(logdrive_shard::Random::new(seed))
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0.below(bound as u64) as usize
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    /// Usually one of the keys for the type with this initial.
    pub(crate) fn key(&mut self, initial: u8) -> Vec<u8> {
        let initial = if self.below(6) == 0 { self.pick(b"hslztx") } else { initial };
        vec![initial; self.pick(&[0, 1, 1, 1, 254, 254, 255, 255])]
    }

    fn member(&mut self) -> Vec<u8> {
        let n = self.below(60);
        n.to_string().repeat(if n == 0 { 3000 } else { 1 + n % 4 * 100 }).into_bytes()
    }

    /// An operation as a command, or as a query.
    pub(crate) fn call(&mut self, operation: Operation, is_query: bool) -> Vec<u8> {
        let (once, repeated) = template(operation).split_once('*').unwrap_or((template(operation), ""));
        let words = once.to_owned() + &repeated.repeat(self.pick(&[1, 2, 40]));
        let initial = match operation.name() {
            name if name.contains("bit") => b't',
            "rename" | "renamenx" | "copy" => self.pick(b"hslzt"),
            name => name.replace('r', "l").as_bytes()[0],
        };
        let mut arguments = Vec::new();
        for word in words.split_whitespace() {
            arguments.push(match word {
                _ if self.below(200) == 0 => continue,
                "k" => self.key(initial),
                "m" => self.member(),
                "n" => (self.below(30) as i64 - 8).to_string().into_bytes(),
                "i" => self.below(600).to_string().into_bytes(),
                "?" => b"*".to_vec(),
                word => word.into(),
            });
        }
        let arguments = &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>();
        if is_query {
            request(AnyQuery::Call { operation, arguments })
        } else {
            encode(AnyCommand::Call { operation, arguments })
        }
    }

    /// A command, which may be limited so tightly that the sizes of its keys decide.
    pub(crate) fn entry(&mut self) -> Vec<u8> {
        let mut payload = self.command();
        if self.below(2) == 0 {
            let level = 6 + payload.len() as u16 % 2;
            logdrive::kv::limit_entry_at(&mut payload, 1 << (10 + self.below(12)), level);
        }
        payload
    }

    fn command(&mut self) -> Vec<u8> {
        let (key, other, value) = (&self.key(b't')[..], &self.key(b't')[..], &self.member()[..]);
        let expiry =
            self.pick(&[Expiry::Never, Expiry::Keep, Expiry::After(2), Expiry::After(40), Expiry::At(100)]);
        let condition = self.pick(&[Condition::Always, Condition::IfAbsent, Condition::IfPresent]);
        let (get, pairs) = (self.below(3) == 0, &[(key, value), (other, &[][..])]);
        let (any, initial) = (self.pick(Operation::ALL), self.pick(b"hslztx"));
        let growing = self.pick(&[
            Operation::HSet,
            Operation::SAdd,
            Operation::RPush,
            Operation::ZAdd,
            Operation::XAdd,
        ]);
        match self.below(40) {
            0 => encode(Command::Set { key, value, condition, get }),
            1 => encode(AnyCommand::SetFor { key, value, condition, get, expiry }),
            2 => encode(Command::Delete { keys: &[key, &self.key(initial)] }),
            3 => encode(Command::Increment { key, by: 3 }),
            4 => encode(Command::SetMany { pairs }),
            5 => encode(AnyCommand::SetManyIfAbsent { pairs }),
            6 | 7 => {
                encode(AnyCommand::Expire { key: &self.key(initial), expiry, condition: ExpireIf::default() })
            }
            8 => encode(AnyCommand::GetExpire { key, expiry }),
            9 => encode(AnyCommand::GetDelete { key }),
            10 => encode(AnyCommand::Append { key, value }),
            11 => encode(AnyCommand::SetRange { key, offset: 9, value }),
            12 => encode(AnyCommand::IncrementDecimal { key, by: b"0.5" }),
            13 if self.below(6) == 0 => encode(AnyCommand::Clear),
            13 => value.to_vec(),
            14..=16 => {
                let steps: &[&[u8]] = &[&self.query(), &self.command(), &self.command(), &self.query()];
                encode(AnyCommand::Transaction { watched: &[(key, 0)][..self.below(2)], steps })
            }
            17..=22 => self.call(growing, false),
            23 => encode(AnyCommand::Watch { keys: &[key, &self.key(initial)] }),
            _ => self.call(any, false),
        }
    }

    /// A query that all replicas answer alike.
    pub(crate) fn query(&mut self) -> Vec<u8> {
        let (operation, initial) = (self.pick(Operation::ALL), self.pick(b"hslztx"));
        let (key, other) = (&self.key(initial)[..], &self.key(b't')[..]);
        match self.below(14) {
            0 => request(Query::Get { key }),
            1 => request(Query::GetMany { keys: &[key, other] }),
            2 => request(Query::Exists { keys: &[key, other] }),
            3 => request(AnyQuery::End { key }),
            4 => request(AnyQuery::TimeLeft { key }),
            5 => request(AnyQuery::Type { key }),
            6 => request(AnyQuery::Scan {
                from: 0,
                looks: 1000,
                pattern: self.pick(&[b"", &b"[hl]*"[..]]),
                type_name: self.pick(&[b"", &b"list"[..]]),
            }),
            7.. if !operation.is_write() && !operation.name().contains("rand") => self.call(operation, true),
            _ => request(AnyQuery::Versions { keys: &[key, other] }),
        }
    }
}
