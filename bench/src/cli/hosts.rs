//! The options that spread a run over several machines.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::Args;

#[derive(Args, Clone, Debug, PartialEq)]
pub(crate) struct HostArgs {
    /// Run a node on each of these servers. NAME=ADDRESS says where it listens (default: the address that ssh connected to).
    #[arg(long, value_delimiter = ',', value_name = "NAME,...", value_parser = host_name)]
    pub(crate) hosts: Vec<HostName>,
    /// Run the load generators on these servers (default: on those of --hosts, or here).
    #[arg(long, value_delimiter = ',', value_name = "NAME,...", value_parser = host_name)]
    pub(crate) load_hosts: Vec<HostName>,
    /// The command that reaches a host. It gets the name, unless it contains {host}, and then `sh`.
    #[arg(long, value_name = "COMMAND", default_value = "ssh -T -o BatchMode=yes -o ConnectTimeout=10")]
    pub(crate) ssh: String,
    /// An existing directory on each host, on the disk to measure (default: the home directory, or /var/tmp). The data goes
    /// into a temporary directory inside it.
    #[arg(long, value_name = "DIR", requires = "hosts")]
    pub(crate) hosts_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct HostName {
    pub(crate) name: String,
    pub(crate) address: Option<IpAddr>,
}

fn host_name(text: &str) -> Result<HostName, String> {
    let (name, address) =
        text.trim().split_once('=').map_or((text.trim(), None), |(name, address)| (name, Some(address)));
    // A leading dash would make it an option of ssh.
    if name.is_empty()
        || name.starts_with('-')
        || name.contains(|c: char| c.is_whitespace() || c.is_control())
    {
        return Err("expected a name such as db1, me@db1 or db1=10.0.0.1".to_owned());
    }
    let parse = |address: &str| {
        let parsed = address.parse().ok().filter(|address: &IpAddr| !address.is_unspecified());
        parsed.ok_or(format!("`{address}` is not an IP address of a host"))
    };
    Ok(HostName { name: name.to_owned(), address: address.map(parse).transpose()? })
}
