//! Writing RESP2 and RESP3.

/// Which protocol a connection speaks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// The default until `HELLO 3`.
    #[default]
    Resp2,
    /// With maps, sets, verbatim strings and one null.
    Resp3,
}

/// Appends replies to a buffer.
pub(crate) struct Writer<'a> {
    out: &'a mut Vec<u8>,
    protocol: Protocol,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Writer<'a> {
        Writer { out, protocol }
    }

    /// `+text`. The text has no line breaks.
    pub(crate) fn simple(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// `-text`. Line breaks become spaces, as in Redis, since they would end the reply.
    pub(crate) fn error(&mut self, text: impl AsRef<[u8]>) {
        self.out.push(b'-');
        self.out.extend(
            text.as_ref().iter().map(|&byte| if byte == b'\r' || byte == b'\n' { b' ' } else { byte }),
        );
        self.out.extend_from_slice(b"\r\n");
    }

    /// `:number`.
    pub(crate) fn integer(&mut self, number: i64) {
        self.number(b':', number);
    }

    /// `$len bytes`.
    pub(crate) fn bulk(&mut self, bytes: impl AsRef<[u8]>) {
        push_bulk(self.out, bytes.as_ref());
    }

    /// A reply that is encoded already.
    pub(crate) fn encoded(&mut self, reply: &[u8]) {
        self.out.extend_from_slice(reply);
    }

    /// The same for a long reply, without a copy if nothing precedes it.
    pub(crate) fn adopt(&mut self, reply: Vec<u8>) {
        if self.out.is_empty() { *self.out = reply } else { self.encoded(&reply) }
    }

    /// Human-readable text: a verbatim string in RESP3, a bulk string in RESP2.
    pub(crate) fn verbatim(&mut self, text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                self.number(b'=', text.len() as i64 + 4);
                self.out.extend_from_slice(b"txt:");
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// A null value.
    pub(crate) fn null(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n".as_slice(),
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// A null array.
    pub(crate) fn null_array(&mut self) {
        match self.protocol {
            Protocol::Resp2 => self.out.extend_from_slice(b"*-1\r\n"),
            Protocol::Resp3 => self.null(),
        }
    }

    /// A double; a bulk string in RESP2.
    pub(crate) fn double(&mut self, number: f64) {
        let text = double_text(number);
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => self.line(b',', text.as_bytes()),
        }
    }

    /// Makes room for `bytes` more.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    pub(crate) fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// The head of an array of `len` elements.
    pub(crate) fn array(&mut self, len: usize) {
        self.number(b'*', len as i64);
    }

    /// The head of a map of `pairs` pairs; a flat array of twice as many elements in RESP2.
    pub(crate) fn map(&mut self, pairs: usize) {
        match self.protocol {
            Protocol::Resp2 => self.number(b'*', pairs as i64 * 2),
            Protocol::Resp3 => self.number(b'%', pairs as i64),
        }
    }

    /// The head of a push message; an array in RESP2.
    pub(crate) fn push(&mut self, len: usize) {
        let kind = if self.protocol == Protocol::Resp3 { b'>' } else { b'*' };
        self.number(kind, len as i64);
    }

    /// The head of a set; an array in RESP2.
    pub(crate) fn set(&mut self, len: usize) {
        let kind = if self.protocol == Protocol::Resp3 { b'~' } else { b'*' };
        self.number(kind, len as i64);
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        self.out.push(kind);
        self.out.extend_from_slice(text);
        self.out.extend_from_slice(b"\r\n");
    }

    fn number(&mut self, kind: u8, number: i64) {
        self.out.push(kind);
        push_integer(self.out, number);
        self.out.extend_from_slice(b"\r\n");
    }
}

/// The shortest text that parses back to the same number, as in Redis 7.2 and later. It uses an exponent only to avoid long runs
/// of zeros.
pub(crate) fn double_text(number: f64) -> String {
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    // Most scores are counts or times.
    if number.fract() == 0.0 && (1.0..1e15).contains(&number.abs()) {
        return (number as i64).to_string();
    }
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').unwrap_or((&text, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let count = digits.bytes().filter(u8::is_ascii_digit).count() as i32;
    // The number of trailing zeros or, if negative, of decimal places.
    let shift = exponent - (count - 1);
    let is_plain = match shift {
        0.. => exponent < count + 7 || number.abs() < LARGEST_WHOLE,
        _ => shift > -7 || exponent.abs() < 4,
    };
    match is_plain {
        true => format!("{number}"),
        false => format!("{digits}e{}{}", if exponent < 0 { '-' } else { '+' }, exponent.abs()),
    }
}

/// Whole numbers below this are written like integers.
const LARGEST_WHOLE: f64 = 9_223_372_036_854_775_808.0;

/// Appends a bulk string.
pub(crate) fn push_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'$');
    push_integer(out, bytes.len() as i64);
    out.extend_from_slice(b"\r\n");
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

/// Appends a decimal number.
pub(crate) fn push_integer(out: &mut Vec<u8>, number: i64) {
    // 19 digits and a sign.
    let mut digits = [0u8; 20];
    let mut start = digits.len();
    let mut rest = number.unsigned_abs();
    loop {
        start -= 1;
        digits[start] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if number < 0 {
        start -= 1;
        digits[start] = b'-';
    }
    out.extend_from_slice(&digits[start..]);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(protocol: Protocol, write: impl FnOnce(&mut Writer<'_>)) -> String {
        let mut out = Vec::new();
        write(&mut Writer::new(&mut out, protocol));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn integers_are_encoded_in_full() {
        for number in [0, 1, -1, 9, 10, -10, 12345, i64::MAX, i64::MIN] {
            assert_eq!(written(Protocol::Resp2, |w| w.integer(number)), format!(":{number}\r\n"));
        }
    }

    #[test]
    fn doubles_use_shortest_form() {
        let cases = [
            (0.0, "0"),
            (1.0, "1"),
            (-2.5, "-2.5"),
            (0.1, "0.1"),
            (3.0e10, "30000000000"),
            (1e18, "1000000000000000000"),
            (1e20, "1e+20"),
            (1.5e300, "1.5e+300"),
            (0.000001, "0.000001"),
            (1.5e-9, "1.5e-9"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
        ];
        cases.iter().for_each(|(number, text)| assert_eq!(double_text(*number), *text));
    }

    #[test]
    fn resp2_and_resp3_use_their_own_encodings() {
        let all = |w: &mut Writer<'_>| {
            w.simple("OK");
            w.error("ERR a\r\nb");
            w.bulk(b"x\r\ny");
            w.null();
            w.array(2);
            w.map(2);
            w.set(3);
            w.verbatim(b"hi");
        };
        assert_eq!(
            written(Protocol::Resp2, all),
            "+OK\r\n-ERR a  b\r\n$4\r\nx\r\ny\r\n$-1\r\n*2\r\n*4\r\n*3\r\n$2\r\nhi\r\n"
        );
        assert_eq!(
            written(Protocol::Resp3, all),
            "+OK\r\n-ERR a  b\r\n$4\r\nx\r\ny\r\n_\r\n*2\r\n%2\r\n~3\r\n=6\r\ntxt:hi\r\n"
        );
    }
}
