//! Encoding questions and answers.

use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Failure;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::CoreId;

/// A changed question or answer needs a new kind or a new version.
const VERSION: u8 = 1;

/// A value that can be sent.
pub trait Message: Sized {
    fn append_to(&self, out: Vec<u8>) -> Vec<u8>;
    fn from_bytes(bytes: &[u8]) -> Option<Self>;
}

impl<T> Message for T
where
    T: Archive + for<'a> Serialize<HighSerializer<Vec<u8>, ArenaHandle<'a>, Failure>>,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Failure>> + Deserialize<T, HighDeserializer<Failure>>,
{
    fn append_to(&self, out: Vec<u8>) -> Vec<u8> {
        rkyv::api::high::to_bytes_in(self, out).expect("a message is far smaller than 2 GiB")
    }

    fn from_bytes(bytes: &[u8]) -> Option<T> {
        rkyv::from_bytes::<T, Failure>(bytes).ok()
    }
}

/// A request, and the type of its answer. Declare one with `questions!`.
pub trait Question: Message {
    const KIND: u8;
    type Answer: Message;

    /// The request for a core.
    fn for_core(&self, core: CoreId) -> Vec<u8> {
        let [low, high] = core.0.to_le_bytes();
        self.append_to(vec![VERSION, Self::KIND, low, high])
    }
}

/// Declares questions, as `KIND Question -> Answer,`.
macro_rules! questions {
    ($($kind:literal $question:ident -> $answer:ty,)*) => {
        $(impl $crate::wire::maintenance::Question for $question {
            const KIND: u8 = $kind;
            type Answer = $answer;
        })*
    };
}
pub(crate) use questions;

/// A request whose header has been read.
#[derive(Clone, Copy)]
pub struct Request<'a> {
    #[doc(hidden)]
    pub kind: u8,
    #[doc(hidden)]
    pub core: CoreId,
    body: &'a [u8],
}

impl<'a> Request<'a> {
    #[doc(hidden)]
    pub fn read(bytes: &'a [u8]) -> Option<Request<'a>> {
        let (&[VERSION, kind, low, high], body) = bytes.split_first_chunk()? else { return None };
        Some(Request { kind, core: CoreId(u16::from_le_bytes([low, high])), body })
    }

    /// The question, if it is a valid one of that kind.
    #[doc(hidden)]
    pub fn question<Q: Question>(self) -> Option<Q> {
        (self.kind == Q::KIND).then(|| Q::from_bytes(self.body))?
    }
}

pub fn encode(answer: &impl Message) -> Vec<u8> {
    answer.append_to(Vec::new())
}

pub fn decode<T: Message>(reply: &[u8]) -> Option<T> {
    T::from_bytes(reply)
}
