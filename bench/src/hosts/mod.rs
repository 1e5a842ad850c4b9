//! The machines that nodes and generators run on: this one, or those of `--hosts` and `--load-hosts`.
//!
//! Each other host has one `link` for the whole command, to an [`agent`] there.

pub(crate) mod agent;
mod link;
mod messages;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use rustix::process::Signal;

use self::link::Link;
use self::messages::{HostFacts, Question};
use crate::child::{self, Child};
use crate::cli::{HostArgs, HostName};
use crate::environment::Environment;

pub(crate) use self::messages::HostReport;

static LINKS: Mutex<Vec<Arc<Link>>> = Mutex::new(Vec::new());

#[derive(Clone)]
pub(crate) enum Host {
    Local,
    Remote(Remote),
}

#[derive(Clone)]
pub(crate) struct Remote {
    link: Arc<Link>,
    address: Option<IpAddr>,
    boot_id: String,
    parent: Option<PathBuf>,
}

/// Reaches these hosts, unless that was done before. Without names, the result is this machine.
pub(crate) fn connect(names: &[HostName], options: &HostArgs) -> Result<Vec<Host>> {
    if names.is_empty() {
        return Ok(vec![Host::Local]);
    }
    let (mut links, mut program) = (LINKS.lock().unwrap_or_else(PoisonError::into_inner), None);
    let mut open = |name: &str| {
        if let Some(known) = links.iter().find(|link| link.name == name) {
            return Ok(Arc::clone(known));
        }
        let read = || std::fs::read("/proc/self/exe").map(Arc::new).context("cannot read this program");
        let bytes = program.take().map_or_else(read, Ok)?;
        let link =
            Link::open(name, &mut remote_shell(&options.ssh, name)?, Arc::clone(program.insert(bytes)))?;
        links.push(Arc::clone(&link));
        anyhow::Ok(link)
    };
    let opened = names.iter().map(|host| open(&host.name)).collect::<Result<Vec<_>>>()?;
    let identify = |(link, host): (Arc<Link>, &HostName)| {
        let name = host.name.rsplit('@').next().unwrap_or_default().to_owned();
        let HostFacts { address, boot_id } = link.ask(Question::Identify(name))?;
        Ok(Host::Remote(Remote {
            link,
            address: host.address.or(address),
            boot_id,
            parent: options.hosts_dir.clone(),
        }))
    };
    opened.into_iter().zip(names).map(identify).collect()
}

/// Ends all links, and waits until the hosts have cleaned up.
pub(crate) fn disconnect() {
    let links = std::mem::take(&mut *LINKS.lock().unwrap_or_else(PoisonError::into_inner));
    links.iter().for_each(|link| link.close());
    links.iter().for_each(|link| link.wait());
}

/// The command that gives a shell on a host.
fn remote_shell(template: &str, host: &str) -> Result<Command> {
    let mut words = shlex::split(template).context("--ssh has a quote that is not closed")?;
    ensure!(!words.is_empty(), "--ssh needs a command");
    if !template.contains("{host}") {
        words.push("{host}".to_owned());
    }
    let mut command = Command::new(words[0].replace("{host}", host));
    command.args(words[1..].iter().map(|word| word.replace("{host}", host))).arg("sh");
    Ok(command)
}

/// Whether two of them are the same machine, or containers on it.
pub(crate) fn any_share_a_machine(hosts: &[Host]) -> bool {
    let id =
        |host: &Host| if let Host::Remote(remote) = host { remote.boot_id.clone() } else { String::new() };
    hosts.iter().map(id).collect::<std::collections::BTreeSet<_>>().len() < hosts.len()
}

impl Host {
    /// Where a node on this host listens.
    pub(crate) fn address(&self) -> Result<IpAddr> {
        let Host::Remote(Remote { link, address, .. }) = self else { return Ok(Ipv4Addr::LOCALHOST.into()) };
        address.with_context(|| {
            format!("the address of {0} is unknown: write {0}=ADDRESS in --hosts", link.name)
        })
    }

    /// The time that a message takes there and back, in nanoseconds.
    pub(crate) fn round_trip(&self) -> u64 {
        if let Host::Remote(remote) = self { remote.link.timing().0 } else { 0 }
    }

    /// Starts this program. It is killed when the result is dropped.
    pub(crate) fn spawn(&self, name: &str, arguments: Vec<String>) -> Result<Child> {
        match self {
            Host::Local => {
                Child::spawn(name, Command::new(child::this_program()).args(arguments), Signal::KILL)
            }
            Host::Remote(remote) => Ok(remote.link.spawn(name, arguments)),
        }
    }

    /// Empties another host's data directory, and returns its path. That of this machine is `local`, and the caller's to empty.
    pub(crate) fn prepare(&self, local: &Path) -> Result<PathBuf> {
        Ok(self.report(false)?.map_or(local.to_owned(), |report| report.environment.directory.into()))
    }

    /// Describes another host, and empties its data directory.
    pub(crate) fn report(&self, probes_disk: bool) -> Result<Option<HostReport>> {
        let Host::Remote(Remote { link, parent, .. }) = self else { return Ok(None) };
        let mut environment: Environment = link.ask(Question::Prepare(parent.clone()))?;
        environment.command_line = crate::environment::command_line();
        let disk_probe = if probes_disk { link.ask(Question::Probe)? } else { Vec::new() };
        Ok(Some(HostReport { name: link.name.clone(), environment, disk_probe }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_is_appended_to_the_command_or_fills_its_place() {
        let words = |template| format!("{:?}", remote_shell(template, "a b").unwrap());
        assert_eq!(words("ssh -i 'my key'"), r#""ssh" "-i" "my key" "a b" "sh""#);
        assert_eq!(words("kubectl exec -i {host} --"), r#""kubectl" "exec" "-i" "a b" "--" "sh""#);
        assert!(remote_shell("ssh 'a", "a").is_err() && remote_shell(" ", "a").is_err());
    }
}
