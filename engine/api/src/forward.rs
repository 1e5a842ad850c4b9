//! The methods of both kinds of machine, for the machines that wrap another.
//!
//! A wrapper that left one out would silently get the trait's default. So it names the methods that it implements itself, and these
//! macros write all others. The core's wrappers deny `clippy::missing_trait_methods`, which keeps the tables complete.

pub use logdrive_shard::GroupId;

/// In an `impl StateMachine`, passes every method that is not listed to a field: `to inner, except [apply]`.
#[doc(hidden)]
#[macro_export]
macro_rules! forward_state_machine {
    (to $field:tt, except $own:tt) => {
        $crate::forward_methods! { @all $field () $own
            open(&mut self, groups: &[$crate::forward::GroupId]);
            forget(&mut self, slot: u32);
            apply(&mut self, entries: &[$crate::ApplyEntry<'_>], replies: &mut $crate::Replies);
            costly(&self) -> Option<fn(&[u8]) -> bool>;
            query_cost(&self, request: &[u8]) -> u64;
            plan_entry(&self, entry: &$crate::ApplyEntry<'_>, can_wait: bool) -> $crate::Plan;
            plan_query(&self, time: u64, slot: u32, request: &[u8], can_wait: bool) -> $crate::Plan;
            prefetch_queries(&self, reads: &mut [(u32, &[u8])]);
            query(&self, slot: u32, request: &[u8], reply: &mut Vec<u8>);
            digest(&self, slot: u32) -> u64;
            digest_scheme(&self, slot: u32) -> $crate::DigestScheme;
            freeze(&mut self, slot: u32) -> Self::View;
            write_view(&self, view: &mut Self::View, bytes_max: usize, out: &mut Vec<u8>) -> bool;
            release(&mut self, view: Self::View);
            begin_load(&mut self, slot: u32) -> Self::Loading;
            load_part(&mut self, loading: &mut Self::Loading, bytes: &[u8]) -> Result<(), $crate::BadSnapshot>;
            finish_load(&mut self, slot: u32, loading: Self::Loading) -> Result<(), $crate::BadSnapshot>;
            time_at(&self, payload: &[u8]) -> Option<usize>;
            time_entry(&self) -> &[u8];
            correction_entry(&self) -> &[u8];
            applied_time(&self, slot: u32) -> u64;
            query_at(&self, time: u64, slot: u32, request: &[u8], reply: &mut Vec<u8>) -> bool;
            reads_time(&self) -> bool;
            next_end(&self, behind: Option<(u64, u32)>) -> Option<(u64, u32)>;
            tidy(&mut self) -> bool;
            feeds_replies(&self) -> bool;
            state_bytes(&self, slot: u32) -> u64;
            key_range(&self, slot: u32) -> Option<$crate::KeyRange>;
            holdings(&self, slot: u32) -> $crate::Holdings;
            split_key(&self, slot: u32) -> Option<Vec<u8>>;
            may_grow(&self, payload: &[u8]) -> bool;
            built_bytes_max(&self, payload: &[u8], state_bytes: u64) -> u64;
            shortage(&self) -> Option<$crate::Shortage>;
            set_level(&mut self, level: u16);
            memory_overdraft_permille(&self) -> u32;
            supports_dynamic_groups(&self) -> bool;
            add_group(&mut self, slot: u32, group: $crate::forward::GroupId);
            supports_splits(&self) -> bool;
            has_split(&self) -> bool;
            accepts_split(&self, slot: u32, argument: &[u8]) -> bool;
            split(&mut self, slot: u32, child: $crate::forward::GroupId, argument: &[u8]) -> Option<Vec<u8>>;
            split_in_memory(&mut self, slot: u32, child: $crate::forward::GroupId, argument: &[u8]) -> Option<Self::Loading>;
            entry_moved(&self, slot: u32, payload: &[u8]) -> Option<$crate::forward::GroupId>;
            query_moved(&self, slot: u32, request: &[u8]) -> Option<$crate::forward::GroupId>;
            supports_merges(&self) -> bool;
            accepts_merge(&self, slot: u32, right: $crate::forward::GroupId, state: &[u8]) -> bool;
            merge(&mut self, slot: u32, right: $crate::forward::GroupId, state: &[u8]) -> Result<(), $crate::BadSnapshot>;
        }
    };
}

/// The same in an `impl DiskMachine`. A wrapper with handles of its own says how to borrow the inner one:
/// `to inner, handles (group => &group.inner, &mut group.inner), except [open commit]`.
#[doc(hidden)]
#[macro_export]
macro_rules! forward_disk_machine {
    (to $field:tt, except $own:tt) => {
        $crate::forward_disk_machine! { to $field, handles (group => group, group), except $own }
    };
    (to $field:tt, handles $handles:tt, except $own:tt) => {
        $crate::forward_methods! { @all $field $handles $own
            records(&self, prefix: &[u8]) -> $crate::DiskResult<Vec<(Vec<u8>, Vec<u8>)>>;
            open(&self, group: $crate::forward::GroupId) -> $crate::DiskResult<Self::Group>;
            apply(&self, group: &mut Self::Group as exclusive, entries: &[$crate::ApplyEntry<'_>], replies: &mut $crate::Replies) -> $crate::DiskResult<()>;
            commit(&self, groups: &mut [&mut Self::Group], records: &[$crate::RecordWrite]) -> $crate::DiskResult<()>;
            sync(&self) -> $crate::DiskResult<()>;
            query(&self, group: &Self::Group as shared, request: &[u8], reply: &mut Vec<u8>) -> $crate::DiskResult<()>;
            snapshot(&self, group: &Self::Group as shared) -> $crate::DiskResult<$crate::SnapshotStream>;
            load(&self, group: &mut Self::Group as exclusive, bytes: &[u8]) -> $crate::DiskResult<usize>;
            finish_load(&self, group: &mut Self::Group as exclusive) -> $crate::DiskResult<()>;
            destroy(&self, group: $crate::forward::GroupId) -> $crate::DiskResult<()>;
            verify(&self, has_run: bool) -> $crate::DiskResult<()>;
            recover(&self) -> $crate::DiskResult<()>;
            scrub(&self) -> $crate::DiskResult<Vec<$crate::forward::GroupId>>;
            discard_damage(&self, group: $crate::forward::GroupId, is_replaced: bool) -> $crate::DiskResult<()>;
            headroom_bytes(&self) -> u64;
            digest(&self, group: &Self::Group as shared) -> $crate::DiskResult<u64>;
            digest_scheme(&self, group: &Self::Group as shared) -> $crate::DigestScheme;
            state_bytes(&self, group: &Self::Group as shared) -> u64;
            key_range(&self, group: &Self::Group as shared) -> Option<$crate::KeyRange>;
            holdings(&self, group: &Self::Group as shared) -> $crate::Holdings;
            split_key(&self, group: &Self::Group as shared) -> $crate::DiskResult<Option<Vec<u8>>>;
            may_grow(&self, payload: &[u8]) -> bool;
            shortage(&self) -> Option<$crate::Shortage>;
            is_commit_due(&self, group: &Self::Group as shared) -> bool;
            feeds_replies(&self) -> bool;
            is_costly(&self, payload: &[u8]) -> bool;
            needs_tidying(&self, group: &Self::Group as shared) -> bool;
            tidy(&self, group: &mut Self::Group as exclusive) -> $crate::DiskResult<()>;
            stamp(&self, payload: &mut [u8]);
            time_at(&self, payload: &[u8]) -> Option<usize>;
            time_entry(&self) -> &[u8];
            correction_entry(&self) -> &[u8];
            applied_time(&self, group: &Self::Group as shared) -> u64;
            query_at(&self, time: u64, group: &Self::Group as shared, request: &[u8], reply: &mut Vec<u8>) -> $crate::DiskResult<bool>;
            next_expiry(&self, group: &Self::Group as shared) -> Option<u64>;
            supports_splits(&self) -> bool;
            accepts_split(&self, group: &Self::Group as shared, argument: &[u8]) -> bool;
            fork(&self, parent: &Self::Group as shared, child: &mut Self::Group as exclusive, argument: &[u8]) -> $crate::DiskResult<()>;
            split(&self, parent: &mut Self::Group as exclusive, child: $crate::forward::GroupId, argument: &[u8]) -> $crate::DiskResult<()>;
            forks_in_place(&self) -> bool;
            refound(&self, group: &mut Self::Group as exclusive) -> $crate::DiskResult<()>;
            entry_moved(&self, group: &Self::Group as shared, payload: &[u8]) -> Option<$crate::forward::GroupId>;
            router(&self, group: &Self::Group as shared) -> Option<$crate::Router>;
            query_moved(&self, group: &Self::Group as shared, request: &[u8]) -> Option<$crate::forward::GroupId>;
            supports_merges(&self) -> bool;
            accepts_merge(&self, group: &Self::Group as shared, right: $crate::forward::GroupId, state: &[u8]) -> bool;
            merge(&self, group: &mut Self::Group as exclusive, right: $crate::forward::GroupId, state: &[u8]) -> $crate::DiskResult<()>;
            state_in_place(&self, group: &Self::Group as shared) -> $crate::DiskResult<Option<Vec<u8>>>;
            set_level(&self, level: u16);
            settings(&self) -> $crate::DiskSettings;
            view(&self, group: &Self::Group as shared) -> Option<Box<dyn $crate::views::ReadView>>;
            query_view(&self, time: u64, view: &dyn $crate::views::ReadView, request: &[u8], reply: &mut Vec<u8>) -> $crate::DiskResult<bool>;
            changed_rows(&self, group: &Self::Group as shared, on_changed: &mut $crate::views::OnRowChanged<'_>) -> bool;
        }
        // Reads on a view would bypass a wrapper's own queries.
        $crate::unless_listed! { query_at $own { $crate::unless_listed! { query_moved $own {
            $crate::forward_methods! { @all $field $handles $own
                plan_read(&self, request: &[u8]) -> $crate::views::ReadPlan;
            }
        } } } }
    };
}

/// Writes the methods of a table.
#[doc(hidden)]
#[macro_export]
macro_rules! forward_methods {
    (@all $field:tt $handles:tt $own:tt $($name:ident $inputs:tt $(-> $output:ty)?;)*) => {
        $($crate::unless_listed! { $name $own {
            $crate::forward_methods! { @one $field $handles $name $inputs $(-> $output)? }
        } })*
    };
    (@one $field:tt $handles:tt $name:ident(&mut self $(, $input:ident: $type:ty)*) $(-> $output:ty)?) => {
        fn $name(&mut self $(, $input: $type)*) $(-> $output)? {
            self.$field.$name($($input),*)
        }
    };
    (@one $field:tt $handles:tt $name:ident(&self $(, $input:ident: $type:ty $(as $borrow:ident)?)*) $(-> $output:ty)?) => {
        fn $name(&self $(, $input: $type)*) $(-> $output)? {
            self.$field.$name($($crate::forward_methods!(@pass $input $handles $($borrow)?)),*)
        }
    };
    (@pass $input:ident $handles:tt) => { $input };
    (@pass $input:ident ($handle:ident => $shared:expr, $exclusive:expr) shared) => {{ let $handle = $input; $shared }};
    (@pass $input:ident ($handle:ident => $shared:expr, $exclusive:expr) exclusive) => {{ let $handle = $input; $exclusive }};
}

/// A macro can compare two names only with a rule for each. `$d` is the dollar sign.
macro_rules! define_unless_listed {
    ($d:tt $($method:ident)*) => {
        /// Expands to the items in braces, unless the name is in the list.
        #[doc(hidden)]
        #[macro_export]
        macro_rules! unless_listed {
            $(($method [$method $d($d rest:ident)*] $d items:tt) => {};)*
            ($d name:ident [$d other:ident $d($d rest:ident)*] $d items:tt) => {
                $crate::unless_listed! { $d name [$d($d rest)*] $d items }
            };
            ($d name:ident [] { $d($d items:tt)* }) => { $d($d items)* };
        }
    };
}

// The methods that a wrapper can implement itself. With another, it fails to compile.
define_unless_listed! { $
    accepts_merge accepts_split add_group applied_time apply begin_load built_bytes_max commit
    correction_entry costly destroy digest digest_scheme discard_damage entry_moved feeds_replies finish_load
    forget fork forks_in_place freeze has_split headroom_bytes holdings is_commit_due is_costly key_range load
    load_part may_grow memory_overdraft_permille merge needs_tidying next_end next_expiry open plan_entry
    plan_query prefetch_queries query query_at query_cost query_moved reads_time records recover refound
    release scrub set_level settings shortage snapshot split split_in_memory split_key stamp state_bytes
    state_in_place supports_dynamic_groups supports_merges supports_splits sync tidy time_at time_entry verify
    router write_view changed_rows plan_read query_view view
}
