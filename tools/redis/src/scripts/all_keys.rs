//! KEYS, SCAN and DBSIZE in a script. They cover the script's group, with the script's own changes.

use logdrive::kv::{AnyQuery, Draft, PATTERN_BYTES_MAX, Query, Scanned, with_reply_limit};
use logdrive_port::resp::request::{Arguments, decimal, is};

use super::memory::Held;
use super::meter::{Limit, Meter};
use crate::commands::scan::PATTERN_TOO_LONG;
use crate::commands::{NOT_AN_INTEGER, SYNTAX};
use crate::resp::reply::Writer;
use crate::resp::shape::ReplyShape;

/// The keys that one query examines.
const LOOKS: u32 = 1_000;
/// The price of examining a key.
const LOOK_WORK: usize = 6;
/// It is paid once more for each part of the pattern of this size.
const LOOK_PATTERN_BYTES: usize = 128;
/// What a key takes besides its bytes.
const KEY_BYTES: usize = 48;

/// A draft, and the account of its script.
pub(super) struct AllKeys<'a, 'm> {
    pub(super) draft: &'a mut Draft<'m>,
    pub(super) meter: &'a Meter,
    /// The number of keys that the script has accessed.
    pub(super) accessed: usize,
}

struct Search<'a> {
    from: u32,
    /// `None` for KEYS, which examines all.
    count: Option<u32>,
    pattern: &'a [u8],
    type_name: Option<Vec<u8>>,
}

impl AllKeys<'_, '_> {
    pub(super) fn count(&mut self, writer: &mut Writer<'_>) -> Result<(), Limit> {
        self.ask(AnyQuery::Basic(Query::Count), 0).map(|reply| ReplyShape::Plain.write(writer, &reply))
    }

    pub(super) fn keys(&mut self, writer: &mut Writer<'_>, pattern: &[u8]) -> Result<(), Limit> {
        self.search(writer, Ok(Search { from: 0, count: None, pattern, type_name: None }))
    }

    pub(super) fn scan(&mut self, writer: &mut Writer<'_>, arguments: Arguments<'_>) -> Result<(), Limit> {
        self.search(writer, parse(arguments))
    }

    fn search(&mut self, writer: &mut Writer<'_>, search: Result<Search<'_>, &str>) -> Result<(), Limit> {
        let short = search
            .and_then(|it| if it.pattern.len() > PATTERN_BYTES_MAX { Err(PATTERN_TOO_LONG) } else { Ok(it) });
        let Search { from, count, pattern, type_name } = match short {
            Ok(search) => search,
            Err(text) => {
                writer.error(text);
                return Ok(());
            }
        };
        // To the query, an empty pattern or type is none.
        let is_wanted =
            |key: &&[u8]| (!pattern.is_empty() || key.is_empty()) && type_name.as_deref() != Some(b"");
        let (type_name, mut left) = (type_name.as_deref().unwrap_or_default(), count.unwrap_or(u32::MAX));
        let (mut found, mut held, mut next) = (Vec::new(), Held::new(self.meter), Some(from));
        let weight = 1 + pattern.len() / LOOK_PATTERN_BYTES;
        while let Some(from) = next.filter(|_| left > 0) {
            let looks = left.min(LOOKS);
            let reply =
                self.ask(AnyQuery::Scan { from, looks, pattern, type_name }, weight * looks as usize)?;
            let Ok(scanned) = Scanned::decode(&reply) else {
                ReplyShape::Plain.write(writer, &reply);
                return Ok(());
            };
            for key in scanned.keys.flatten().filter(is_wanted) {
                held.add(2 * key.len() + KEY_BYTES)?;
                found.push(key.to_vec());
            }
            (next, left) = (scanned.next, left - looks);
        }
        if count.is_some() {
            writer.array(2);
            writer.bulk(next.unwrap_or(0).to_string());
        }
        writer.array(found.len());
        found.iter().for_each(|key| writer.bulk(key));
        Ok(())
    }

    fn ask(&mut self, query: AnyQuery<'_>, looks: usize) -> Result<Vec<u8>, Limit> {
        self.meter.charge(LOOK_WORK * (looks + self.accessed))?;
        let (mut request, mut reply) = (Vec::new(), Vec::new());
        query.encode(&mut request);
        match with_reply_limit(self.meter.free_bytes() / 2, || self.draft.survey(&request, &mut reply)) {
            ((), None) => Ok(reply),
            ((), Some(_)) => Err(self.meter.stop(Limit::Memory)),
        }
    }
}

/// Reads `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`.
fn parse(arguments: Arguments<'_>) -> Result<Search<'_>, &'static str> {
    let from =
        decimal(arguments.get(1)).and_then(|from| u32::try_from(from).ok()).ok_or("ERR invalid cursor")?;
    let mut search = Search { from, count: Some(10), pattern: b"*", type_name: None };
    let mut options = arguments.from(2);
    while let Some(option) = options.next() {
        match options.next().ok_or(SYNTAX)? {
            value if is(option, "match") => search.pattern = value,
            value if is(option, "type") => search.type_name = Some(value.to_ascii_lowercase()),
            value if is(option, "count") => match decimal(value).ok_or(NOT_AN_INTEGER)? {
                count @ 1.. => search.count = Some(u32::try_from(count).unwrap_or(u32::MAX)),
                _ => return Err(SYNTAX),
            },
            _ => return Err(SYNTAX),
        }
    }
    Ok(search)
}
