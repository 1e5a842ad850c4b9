//! A script's optional first line, such as `#!lua flags=no-writes`.

use super::memory::message;

/// The flags that change nothing here: a script stays in one slot, and reads of stale data are a matter of READONLY.
const IGNORED: [&[u8]; 3] = [b"allow-stale", b"allow-cross-slot-keys", b""];

/// What a script declares about itself.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Header {
    /// Whether there is such a line. The script is then taken to write, unless it says otherwise.
    pub(super) is_present: bool,
    pub(super) is_read_only: bool,
    pub(super) allows_out_of_memory: bool,
}

impl Header {
    /// Returns the header and the source, which keeps its line numbers, or an error for the client.
    pub(super) fn split(script: &[u8]) -> Result<(Header, &[u8]), String> {
        if !script.starts_with(b"#!") {
            return Ok((Header::default(), script));
        }
        let (line, source) =
            script.split_at(memchr::memchr(b'\n', script).ok_or("ERR Invalid script shebang")?);
        let refuse =
            |what: &str, word| Err(format!("ERR {what}: {}", String::from_utf8_lossy(message(word))));
        let mut header = Header { is_present: true, ..Header::default() };
        for (n, word) in line.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()).enumerate() {
            let flags = match word.strip_prefix(b"flags=") {
                _ if n == 0 && word == b"#!lua" => continue,
                _ if n == 0 => return refuse("Unexpected engine in script shebang", word),
                None => return refuse("Unknown lua shebang option", word),
                Some(flags) => flags,
            };
            for flag in flags.split(|byte| *byte == b',') {
                match flag {
                    b"no-writes" => header.is_read_only = true,
                    b"allow-oom" => header.allows_out_of_memory = true,
                    b"no-cluster" => {
                        return Err("ERR Can not run script on cluster, 'no-cluster' flag is set.".into());
                    }
                    _ if IGNORED.contains(&flag) => {}
                    _ => return refuse("Unexpected flag in script shebang", flag),
                }
            }
        }
        Ok((header, source))
    }
}
