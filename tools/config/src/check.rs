//! Collects the problems of a file.

use std::ops::Range;

use toml::Spanned;

use crate::problem::{Problem, Source};
use crate::units::Bytes;

/// A validation in progress, with the problems found so far.
pub struct Check<'a> {
    /// The file.
    pub source: &'a Source,
    /// Errors and warnings, in the order of the checks.
    pub problems: Vec<Problem>,
}

impl Check<'_> {
    /// Records an error.
    pub fn refuse(&mut self, span: Range<usize>, reason: impl Into<String>) -> &mut Problem {
        self.problems.push(Problem::error(self.source, span, reason));
        self.problems.last_mut().expect("one was pushed")
    }

    /// Records a warning.
    pub fn warn(&mut self, span: Range<usize>, reason: impl Into<String>) -> &mut Problem {
        self.problems.push(Problem::warning(self.source, span, reason));
        self.problems.last_mut().expect("one was pushed")
    }

    /// Stores the configured number in `field`, or records an error if it is outside `min ..= max`.
    pub fn number<T, F>(&mut self, key: &str, value: &Option<Spanned<T>>, min: u64, max: u64, field: &mut F)
    where
        T: Copy + Into<u64>,
        F: TryFrom<u64>,
    {
        let Some(value) = value else { return };
        let number: u64 = (*value.get_ref()).into();
        match F::try_from(number) {
            Ok(fits) if (min..=max).contains(&number) => *field = fits,
            _ => {
                self.refuse(value.span(), format!("`{key}` is {number}; it must be from {min} to {max}"));
            }
        }
    }

    /// Like [`Check::number`], for a size in bytes.
    pub fn size<F>(&mut self, key: &str, value: &Option<Spanned<Bytes>>, min: u64, max: u64, field: &mut F)
    where
        F: TryFrom<u64>,
    {
        let Some(value) = value else { return };
        let bytes = *value.get_ref();
        match F::try_from(bytes.0) {
            Ok(fits) if (min..=max).contains(&bytes.0) => *field = fits,
            _ => {
                let reason = format!("`{key}` is {bytes}; it must be from {} to {}", Bytes(min), Bytes(max));
                self.refuse(value.span(), reason);
            }
        }
    }
}
