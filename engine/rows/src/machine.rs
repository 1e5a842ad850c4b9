//! The trait that a user implements.

use logdrive_api::{Declaration, NAME_BYTES_MAX, VersionGate};

use crate::{Error, Rows, RowsMut};

/// The logic of a database whose data is ordered rows.
///
/// Each request names a key, and reaches the rows of that key's [partition](Machine::partition). One value serves all ranges of a node, on
/// several threads, so it keeps no state of its own.
pub trait Machine: Send + Sync + 'static {
    /// The program's name, of at most 32 bytes. A cluster that has it refuses other programs as nodes, on its directories and on its
    /// backups. Without a name, another program over rows only causes a warning.
    const NAME: &'static str = "";

    /// The name that [`NAME`](Machine::NAME) replaces. Keep it as long as a node or a backup has it.
    const FORMER_NAME: &'static str = "";

    /// The highest version of commands and queries that this build understands. Raise it when you add a command, and return it from
    /// [`version_of`](Machine::version_of). The cluster refuses that command until all nodes have the version.
    const VERSION: u32 = 0;

    /// Whether each request reaches all rows of its key's range, within [`Rows::bounds`], and the range's [numbers](Rows::number). This is for
    /// layers such as transactions, which batch by range and deal with splits themselves. Never change it once there is data.
    ///
    /// Its commands need feature level 8. Feeds, loads and `Client::delete_span` are refused, because they bypass such a layer.
    const WHOLE_RANGE: bool = false;

    /// Executes a command, and returns its reply. An error undoes the command's writes.
    ///
    /// It runs on every replica, and again after a restart. So its writes, reply and error must depend only on its arguments. A panic
    /// stops the range.
    fn apply(&self, key: &[u8], command: &[u8], rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error>;

    /// Answers a read, on one replica.
    fn query(&self, key: &[u8], query: &[u8], rows: &Rows<'_>) -> Result<Vec<u8>, Error>;

    /// Like [`apply`](Machine::apply), for one part of a `Client::write_span`. `rows.range(..)` reads that part: whole partitions with up to
    /// 4,096 rows or about 1 MiB, or a single larger one. Parts may end between any two partitions, so treat each partition by itself.
    ///
    /// The methods that classify commands get these too. So each new one needs a new [version](Machine::version_of).
    fn apply_span(&self, _command: &[u8], _rows: &mut RowsMut<'_>) -> Result<Vec<u8>, Error> {
        Err(Error::invalid("the machine has no commands over spans; implement `Machine::apply_span`"))
    }

    /// Like [`query`](Machine::query), for one such part of a `Client::read_span`.
    fn query_span(&self, _query: &[u8], _rows: &Rows<'_>) -> Result<Vec<u8>, Error> {
        Err(Error::invalid("the machine has no queries over spans; implement `Machine::query_span`"))
    }

    /// The prefix of `key` that names its partition. No split separates the rows of a partition. By default, each key is alone in its own.
    ///
    /// All keys that start with a shorter prefix must have that same prefix, so include any delimiter: `b"user7/"` for `b"user7/cart"`.
    /// It must accept any bytes, and never change once there is data.
    fn partition<'k>(&self, key: &'k [u8]) -> &'k [u8] {
        key
    }

    /// The [version](Machine::VERSION) that has added a command, or `None` if this build does not know it. The leader refuses an unknown
    /// command as `Unavailable`, because a later build on another replica might run it.
    ///
    /// By default, each client must state the version. To catch one that does not, an upgraded leader then also tries commands on an
    /// empty range, on its event loop, until the upgrade ends. It skips [costly](Machine::is_costly) ones, and as many others as keep the
    /// trials within 100 µs of CPU time per command on average.
    ///
    /// Like `may_grow`, this must be quick. A panic counts as `None`.
    fn version_of(&self, _command: &[u8]) -> Option<u32> {
        Some(0)
    }

    /// Whether a command may add data. Those that may are refused while disks are nearly full, so return false for deletes. It runs on
    /// the node's event loop, and must be quick. A panic counts as true.
    fn may_grow(&self, _command: &[u8]) -> bool {
        true
    }

    /// Whether a command may read or write far more than its own length. A range keeps the writes of thousands of short commands in
    /// memory until it commits them, but those of only four costly ones. A batch that exceeds about 64 MiB is undone and applied one
    /// command at a time, which is slow. Like `may_grow`, it must be quick, and a panic counts as true.
    fn is_costly(&self, _command: &[u8]) -> bool {
        false
    }

    /// Whether an account needs the admin right for a command, instead of the right to write. It must be quick, and a panic counts as true.
    fn needs_admin(_command: &[u8]) -> bool {
        false
    }
}

/// What the engine learns of a machine.
pub fn declaration<M: Machine>() -> Declaration {
    const {
        assert!(
            M::NAME.len() <= NAME_BYTES_MAX && M::FORMER_NAME.len() <= NAME_BYTES_MAX,
            "a machine's name has at most 32 bytes"
        )
    };
    let (type_name, gate) = (std::any::type_name::<M>(), VersionGate::default());
    Declaration {
        name: M::NAME,
        former_name: M::FORMER_NAME,
        type_name,
        version: M::VERSION,
        lacks_version_of: false,
        gate,
    }
}
