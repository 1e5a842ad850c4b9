//! Making the handler of a lower activity.

/// Defines a method for each line, which makes that handler from the fields of the same names.
macro_rules! lend {
    ($($method:ident: $handler:ident { $($owner:ident),+ })+) => {$(
        #[inline(always)]
        pub(super) fn $method(&mut self) -> $handler<'_> {
            $handler { $($owner: &mut self.$owner),+ }
        }
    )+};
}

pub(crate) use lend;
