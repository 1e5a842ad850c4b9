//! `struct`: converts between values and C structures, by a format such as `>I2c0`.

use crate::scripts::lua::{Error, Function, Index, Result, Stack};
use crate::scripts::memory::Buffer;
use crate::scripts::meter::COPIED_BYTES;
use crate::scripts::numbers::truncated;

pub(super) const FUNCTIONS: &[(&str, Function)] = &[("pack", pack), ("unpack", unpack), ("size", size)];

const INTEGER_BYTES_MAX: usize = 32;
/// What `!` without a number asks for.
const NATIVE_ALIGNMENT: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Field {
    Signed,
    Unsigned,
    Float,
    Padding,
    /// Of a fixed size. With 0, it is the whole argument, or as long as the previous value says.
    Bytes,
    /// It ends with a zero byte.
    Terminated,
}

struct Format<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

impl<'a> Format<'a> {
    fn new(stack: &mut Stack<'a>) -> Result<Format<'a>> {
        let rest = stack.text_argument(1)?;
        stack.charge(4 * rest.len())?;
        Ok(Format { rest, is_big_endian: cfg!(target_endian = "big"), alignment: 1 })
    }

    /// The next field, the padding that it needs at `offset`, and its size.
    fn next(&mut self, offset: usize) -> Result<Option<(Field, usize, usize)>> {
        while let Some(&letter) = self.rest.split_off_first().filter(|letter| **letter != 0) {
            let integer = if letter.is_ascii_lowercase() { Field::Signed } else { Field::Unsigned };
            let (field, size) = match letter {
                b'b' | b'B' => (integer, 1),
                b'h' | b'H' => (integer, 2),
                b'l' | b'L' | b'T' => (integer, 8),
                b'i' | b'I' => match self.number(4)? {
                    size @ ..=INTEGER_BYTES_MAX => (integer, size),
                    size => {
                        return Err(Error::new(format!("integral size {size} is larger than limit of 32")));
                    }
                },
                b'f' => (Field::Float, 4),
                b'd' => (Field::Float, 8),
                b'x' => (Field::Padding, 1),
                b'c' => (Field::Bytes, self.number(1)?),
                b's' => (Field::Terminated, 0),
                option => {
                    self.set(option)?;
                    continue;
                }
            };
            let mask = if field == Field::Bytes { 0 } else { size.clamp(1, self.alignment) - 1 };
            return Ok(Some((field, (mask + 1 - (offset & mask)) & mask, size)));
        }
        Ok(None)
    }

    fn set(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.number(NATIVE_ALIGNMENT)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => return Err(Error::new(format!("alignment {other} is not a power of 2"))),
            },
            _ => {
                return Err(Error::Argument(
                    1,
                    format!("invalid format option '{}'", char::from(option)).into(),
                ));
            }
        }
        Ok(())
    }

    fn number(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count());
        self.rest = rest;
        let number = digits
            .iter()
            .try_fold(0_i32, |sum, digit| sum.checked_mul(10)?.checked_add((digit - b'0').into()));
        let number = number.ok_or_else(|| Error::new("integral size overflow"))?;
        Ok(if digits.is_empty() { default } else { number as usize })
    }

    /// Converts between the format's byte order and little-endian.
    fn reorder(&self, bytes: &mut [u8]) {
        if self.is_big_endian {
            bytes.reverse();
        }
    }
}

fn pack(stack: &mut Stack<'_>) -> Result<Index> {
    let (mut format, mut out, mut n) = (Format::new(stack)?, Buffer::new(stack.meter), 1);
    while let Some((field, padding, size)) = format.next(out.len())? {
        let mut bytes = [0; INTEGER_BYTES_MAX];
        out.put(&bytes[..padding])?;
        n += Index::from(field != Field::Padding);
        let bits = match field {
            Field::Padding => 0,
            Field::Bytes | Field::Terminated => {
                let text = stack.text_argument(n)?;
                let text = if size == 0 { Some(text) } else { text.get(..size) };
                out.put(text.ok_or_else(|| Error::Argument(n + 1, "string too short".into()))?)?;
                out.put(if field == Field::Terminated { &[0] } else { &[] })?;
                continue;
            }
            Field::Float if size == 4 => (stack.number_argument(n)? as f32).to_bits().into(),
            Field::Float => stack.number_argument(n)?.to_bits(),
            Field::Signed | Field::Unsigned => match stack.number_argument(n)? {
                number if number < 0.0 => truncated(number) as u64,
                number => number as u64,
            },
        };
        bytes[..8].copy_from_slice(&bits.to_le_bytes());
        format.reorder(&mut bytes[..size]);
        out.put(&bytes[..size])?;
    }
    stack.push_text(&*out).map(|_| 1)
}

/// Returns the values, and the position behind them.
fn unpack(stack: &mut Stack<'_>) -> Result<Index> {
    let (mut format, data) = (Format::new(stack)?, stack.text_argument(2)?);
    let Ok(mut at) = usize::try_from(stack.integer_or(3, 1)?.saturating_sub(1)) else {
        return Err(Error::Argument(3, "offset must be 1 or greater".into()));
    };
    let (arguments, too_short) = (stack.top(), || Error::Argument(2, "data string too short".into()));
    while let Some((field, padding, mut size)) = format.next(at)? {
        at += padding;
        let rest = data.get(at..).ok_or_else(too_short)?;
        if field == Field::Terminated {
            size = memchr::memchr(0, rest).ok_or_else(|| Error::new("unfinished string in data"))?;
            stack.charge(size / COPIED_BYTES)?;
        } else if (field, size) == (Field::Bytes, 0) {
            stack.charge_parsing(stack.top())?;
            let previous = stack.number(stack.top()).filter(|_| stack.top() > arguments);
            size =
                truncated(previous.ok_or_else(|| Error::new("format 'c0' needs a previous size"))?) as usize;
            stack.pop();
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        at += size + usize::from(field == Field::Terminated);
        match field {
            Field::Padding => continue,
            Field::Bytes | Field::Terminated => stack.push_text(bytes)?,
            _ => stack.push_number(read_number(&format, field, bytes))?,
        };
    }
    Ok(stack.push_number(at as f64 + 1.0)? - arguments)
}

fn read_number(format: &Format<'_>, field: Field, bytes: &[u8]) -> f64 {
    let mut ordered = [0; INTEGER_BYTES_MAX];
    ordered[..bytes.len()].copy_from_slice(bytes);
    format.reorder(&mut ordered[..bytes.len()]);
    let bits = ordered[..8].iter().rfold(0, |bits, byte| bits << 8 | u64::from(*byte));
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match field {
        Field::Float if bytes.len() == 4 => f32::from_bits(bits as u32).into(),
        Field::Float => f64::from_bits(bits),
        Field::Signed => ((bits as i64) << unused >> unused) as f64,
        _ => bits as f64,
    }
}

fn size(stack: &mut Stack<'_>) -> Result<Index> {
    let (mut format, mut total) = (Format::new(stack)?, 0);
    while let Some((field, padding, size)) = format.next(total)? {
        match (field, size) {
            (Field::Terminated, _) => return Err(Error::Argument(1, "option 's' has no fixed size".into())),
            (Field::Bytes, 0) => return Err(Error::Argument(1, "option 'c0' has no fixed size".into())),
            _ => total += padding + size,
        }
    }
    stack.push_number(total as f64).map(|_| 1)
}
