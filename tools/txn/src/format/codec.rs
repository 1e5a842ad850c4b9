//! One encoding for rows, requests and replies: fields in the order of their declaration.

/// The first byte of each row, request and reply.
pub(crate) const FORMAT: u8 = 1;

pub(crate) trait Codec: Sized {
    fn put(&self, out: &mut Vec<u8>);

    fn take(input: &mut &[u8]) -> Option<Self>;

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(128);
        out.push(FORMAT);
        self.put(&mut out);
        out
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut input = bytes.strip_prefix(&[FORMAT])?;
        Self::take(&mut input).filter(|_| input.is_empty())
    }
}

impl Codec for u64 {
    fn put(&self, out: &mut Vec<u8>) {
        let mut rest = *self;
        while rest >= 0x80 {
            out.push(rest as u8 | 0x80);
            rest >>= 7;
        }
        out.push(rest as u8);
    }

    fn take(input: &mut &[u8]) -> Option<u64> {
        let last = input.iter().take(10).position(|byte| *byte < 0x80)?;
        Some(input.split_off(..=last)?.iter().rfold(0, |high, byte| high << 7 | u64::from(byte & 0x7f)))
    }
}

impl Codec for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(input: &mut &[u8]) -> Option<bool> {
        input.split_off_first().filter(|byte| **byte < 2).map(|byte| *byte == 1)
    }
}

impl Codec for Vec<u8> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        out.extend_from_slice(self);
    }

    fn take(input: &mut &[u8]) -> Option<Vec<u8>> {
        let len = usize::try_from(u64::take(input)?).ok()?;
        input.split_off(..len).map(<[u8]>::to_vec)
    }
}

impl<T: Codec> Codec for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (self.len() as u64).put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Vec<T>> {
        (0..u64::take(input)?).map(|_| T::take(input)).collect()
    }
}

impl<T: Codec> Codec for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        self.iter().for_each(|item| item.put(out));
    }

    fn take(input: &mut &[u8]) -> Option<Option<T>> {
        if bool::take(input)? { T::take(input).map(Some) } else { Some(None) }
    }
}

impl<A: Codec, B: Codec> Codec for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn take(input: &mut &[u8]) -> Option<(A, B)> {
        Some((A::take(input)?, B::take(input)?))
    }
}

/// Declares a struct or an enum with its [`Codec`]. Each variant states its tag.
macro_rules! encoded {
    ($(#[$meta:meta])* $vis:vis struct $name:ident { $($(#[$doc:meta])* $field:ident: $kind:ty,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis struct $name { $($(#[$doc])* pub(crate) $field: $kind,)* }

        impl Codec for $name {
            fn put(&self, out: &mut Vec<u8>) {
                $(self.$field.put(out);)*
            }

            fn take(input: &mut &[u8]) -> Option<$name> {
                Some($name { $($field: Codec::take(input)?,)* })
            }
        }
    };
    ($(#[$meta:meta])* $vis:vis enum $name:ident {
        $($(#[$doc:meta])* $variant:ident $(($only:ident: $inner:ty))? $({ $($field:ident: $kind:ty),* })? = $tag:literal,)*
    }) => {
        $(#[$meta])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        $vis enum $name { $($(#[$doc])* $variant $(($inner))? $({ $($field: $kind),* })?,)* }

        impl Codec for $name {
            fn put(&self, out: &mut Vec<u8>) {
                match self {
                    $($name::$variant $(($only))? $({ $($field),* })? => {
                        out.push($tag);
                        $($only.put(out);)?
                        $($($field.put(out);)*)?
                    })*
                }
            }

            fn take(input: &mut &[u8]) -> Option<$name> {
                match *input.split_off_first()? {
                    $($tag => Some($name::$variant $((<$inner as Codec>::take(input)?))? $({ $($field: Codec::take(input)?),* })?),)*
                    _ => None,
                }
            }
        }
    };
}
pub(crate) use encoded;
