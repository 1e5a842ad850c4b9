//! Keys that sort as their SQL values do.
//!
//! | parts of the key | value |
//! |---|---|
//! | database, `schema`, table | the schema |
//! | database, `row`, table, primary key | the row |
//! | database, `index`, table, index, indexed value, primary key | the indexed value and the primary key |

use std::net::IpAddr;
use std::ops::Range;

use gluesql_core::data::{Interval, Key};
use gluesql_core::error::Result;

pub(crate) type Span = Range<Vec<u8>>;

/// Appends a part. Its zeros are escaped, so that no part is a prefix of another.
pub(crate) fn join(mut key: Vec<u8>, part: impl AsRef<[u8]>) -> Vec<u8> {
    for byte in part.as_ref() {
        key.push(*byte);
        key.extend((*byte == 0).then_some(0xff));
    }
    key.extend([0, 1]);
    key
}

/// All keys that begin with these parts.
pub(crate) fn under(parts: Vec<u8>) -> Span {
    let end = [&parts[..parts.len() - 1], &[2]].concat();
    parts..end
}

/// Values of one type sort as these bytes do. NULL comes last.
pub(crate) fn sortable(key: &Key) -> Result<Vec<u8>> {
    let signed = |number: i128| (number ^ i128::MIN).to_be_bytes().to_vec();
    let float = |number: f64| {
        // The sum turns -0 into 0.
        let bits = (number + 0.0).to_bits() as i64;
        signed(if bits < 0 { bits ^ i64::MAX } else { bits }.into())
    };
    let bytes = match key {
        Key::None => return Ok(vec![2]),
        Key::F32(number) => float(number.0.into()),
        Key::F64(number) => float(number.0),
        Key::Decimal(number) => {
            let (digits, unit) = (number.mantissa(), 10_i128.pow(number.scale()));
            [signed(digits / unit), signed(digits % unit * (10_i128.pow(28) / unit))].concat()
        }
        Key::Interval(Interval::Microsecond(count)) => [vec![0], signed((*count).into())].concat(),
        Key::Interval(Interval::Month(count)) => [vec![1], signed((*count).into())].concat(),
        Key::Inet(IpAddr::V4(address)) => [&[4], &address.octets()[..]].concat(),
        Key::Inet(IpAddr::V6(address)) => [&[6], &address.octets()[..]].concat(),
        _ => key.to_cmp_be_bytes()?,
    };
    Ok([vec![1], bytes].concat())
}
