//! A macro that pins the shape of released types.

/// Compiles only if each type of a module has exactly these fields or variants, and is not `#[non_exhaustive]`.
#[macro_export]
macro_rules! exhaustive {
    (
        in $($module:ident)::+;
        $($kind:ident $name:ident $(<$parameter:ident $(: $bound:ident)?>)? $({ $($named:tt)* })? $(($($items:tt)*))?)*
    ) => {
        #[allow(dead_code, deprecated, unused_variables, reason = "released names stay, and nothing here runs")]
        const _: () = {
            use $($module)::+::*;
            $(const _: () = {
                fn check$(<$parameter $(: $bound)?>)?() -> fn(&$name$(<$parameter>)?) {
                    $crate::exhaustive!($kind $name $({ $($named)* })? $(($($items)*))?)
                }
            };)*
        };
    };
    (struct $name:ident { $($field:ident)* }) => {
        |$name { $($field),* }| ()
    };
    (struct $name:ident ($($item:ident)*)) => {
        |$name($($item),*)| ()
    };
    (enum $name:ident { $($variant:ident $({ $($field:ident)* })? $(($($item:ident)*))?)* }) => {
        |value| match value {
            $($name::$variant $({ $($field),* })? $(($($item),*))? => (),)*
        }
    };
}
