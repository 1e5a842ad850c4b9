//! A draft's answers about all keys of its group.

use super::Draft;
use crate::answer::answer;
use crate::order::order_of;
use crate::read_context::ReadContext;
use crate::reply::{Failure, Reply, Scanned, put_scanned};
use crate::{AnyQuery, AnyQueryView, QueryView};

/// The keys of the copy that one step of a scan examines.
const COPY_LOOKS: u32 = 64;

impl Draft<'_> {
    /// Answers an encoded [scan](AnyQuery::Scan) or [count](crate::Query::Count) as if the draft had taken effect. That also examines
    /// every key that was accessed. The keys that it finds are not [watched](Draft::watched).
    pub fn survey(&mut self, request: &[u8], reply: &mut Vec<u8>) {
        let mut original = Vec::new();
        self.saw_expired |= match self.survey {
            Some(survey) => survey(request, &mut original),
            None => {
                let context = ReadContext::new(self.group, self.read_time, 0);
                answer(&context, request, &mut original);
                context.saw_expired()
            }
        };
        match (AnyQueryView::decode(request), Reply::decode(&original), Scanned::decode(&original)) {
            (Ok(AnyQueryView::Basic(QueryView::Count)), Ok(Reply::Integer(count)), _) => {
                let copied = self.watched().filter(|(_, version)| *version != 0).count();
                Reply::Integer(count - copied as i64 + self.copy.len() as i64).encode(reply);
            }
            (Ok(AnyQueryView::Scan { from, pattern, type_name, .. }), _, Ok(Scanned { next, keys })) => {
                let mut keys: Vec<&[u8]> = keys.flatten().filter(|key| !self.has(key)).collect();
                let own = self.scan_copy(from, next, pattern, type_name);
                keys.extend(own.iter().map(Vec::as_slice));
                put_scanned(reply, next, &keys);
            }
            _ => Reply::Failed(Failure::Malformed).encode(reply),
        }
    }

    /// The matching keys of the copy, from one cursor to another.
    fn scan_copy(&self, from: u32, to: Option<u32>, pattern: &[u8], type_name: &[u8]) -> Vec<Vec<u8>> {
        let is_inside = |order: &u32| to.is_none_or(|to| *order < to);
        let (mut found, mut next) = (Vec::new(), Some(from));
        while let Some(from) = next.filter(is_inside) {
            let (mut request, mut reply) = (Vec::new(), Vec::new());
            AnyQuery::Scan { from, looks: COPY_LOOKS, pattern, type_name }.encode(&mut request);
            answer(&ReadContext::new(&self.copy, 0, 0), &request, &mut reply);
            let Ok(scanned) = Scanned::decode(&reply) else { break };
            found.extend(scanned.keys.flatten().filter(|key| is_inside(&order_of(key))).map(<[u8]>::to_vec));
            next = scanned.next;
        }
        found
    }
}
