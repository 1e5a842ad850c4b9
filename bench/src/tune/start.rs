//! Where a search begins: the settings in the user's file and options, and the CPUs that a node can have.

use anyhow::Result;
use logdrive_config::SEGMENTS_MIN;

use super::candidates::Room;
use super::file::NodeToml;
use super::knobs::{Knob, Settings, UNPINNED};
use crate::cli::RunArgs;

pub(super) struct Start {
    pub(super) settings: Settings,
    /// The user's options without the knobs.
    pub(super) options: Vec<String>,
    pub(super) room: Room,
    /// What limits the cores, if it is not the machine.
    pub(super) note: Option<String>,
    /// The knobs that begin at other values than the file has.
    pub(super) changed: Vec<String>,
}

impl Start {
    /// The options override the file. `cpus` is the number on a node's machine.
    pub(super) fn new(options: &[String], file: Option<&NodeToml>, cpus: usize) -> Result<Start> {
        let (arguments, (given, mut options)) = (RunArgs::from_options(options)?, Knob::extract(options));
        let (written, chosen) = (
            file.map_or(Settings::default(), |file| Settings::of_node(&file.config)),
            Settings::of(&arguments)?,
        );
        let mut changes = chosen.changes_from(&Settings::default());
        changes.extend(given.iter().map(|&knob| (knob, chosen[knob])));
        let (mut settings, cluster) = (written.with(&changes), &arguments.cluster);

        // A trigger that is written is followed exactly, even at its default. And a workload's value must not return with the default.
        for knob in Knob::ALL.into_iter().filter(|knob| ![Knob::Pin, Knob::Budget].contains(knob)) {
            let default = Settings::default()[knob];
            if file.is_some_and(|file| file.has(knob)) && written[knob] == default
                || arguments.is_database() && chosen[knob] != default
            {
                options.push(format!("--set={}", knob.setting(default)));
            }
        }
        let sharing = cluster.cores_per_machine() / u32::from(cluster.cores_per_node);
        let own = (cpus as i64 - settings[Knob::Pin].max(0)).max(0) / i64::from(sharing);
        if let Some(file) = file.filter(|file| file.config.auto_cores && !given.contains(&Knob::Cores)) {
            let logs =
                settings[Knob::Budget] / (SEGMENTS_MIN * file.config.engine.core.wal.segment_bytes) as i64;
            settings =
                settings.with(&[(Knob::Cores, own.clamp(1, if logs > 0 { logs } else { own.max(1) }))]);
        }
        // A database's nodes have one file, so they cannot be pinned side by side.
        let (cores, pinnable) =
            (settings[Knob::Cores], if arguments.is_database() && sharing > 1 { 0 } else { own });
        if !given.contains(&Knob::Pin) && cores > pinnable {
            settings = settings.with(&[(Knob::Pin, UNPINNED)]);
            if arguments.is_database() {
                settings = settings.with(&[(Knob::Spin, 0)]);
            }
        }
        // Fewer cores could win only because the nodes share a machine, which real nodes do not.
        let least = if sharing > 1 { cores } else { 1 };
        let is_held = given.contains(&Knob::Cores) && cores > 1;
        let most = own.min(cluster.groups as i64);
        let room = Room { cpus: pinnable, cores: if is_held { (cores, cores) } else { (least, most) } };
        let note = (sharing > 1 && !is_held).then(|| {
            format!("{sharing} nodes share this machine's CPUs; to try all {cpus} for one node, add `-- --nodes 1` or `-- --hosts`")
        });
        let changed = Knob::ALL.into_iter().filter_map(|knob| {
            let (config, name) = (&file?.config, knob.name());
            let was = config.written.get(&name).map_or("the default", |it| &it.value);
            let now = if settings[knob] == UNPINNED { "none".to_owned() } else { settings[knob].to_string() };
            (settings[knob] != written[knob] || knob == Knob::Cores && config.auto_cores)
                .then(|| format!("{name} is {now} instead of {was}"))
        });
        Ok(Start { settings, options, room, note, changed: changed.collect() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::words;

    fn start(text: &str, options: &str, cpus: usize) -> Result<Start> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, text).unwrap();
        Start::new(&words(options), Some(&NodeToml::read(file.path())?), cpus)
    }

    #[test]
    fn options_override_the_file() {
        let text = "[log]\nbatch_bytes = \"4KiB\"\nwrites_in_flight = 1\n[snapshots]\nevery_entries = 20\n";
        let found = start(text, "--writes-in-flight 4 --value 1k --set snapshots.at_once=8", 2).unwrap();
        assert_eq!(found.settings.name(), "batch_bytes=4096 every_entries=20 at_once=8");
        assert_eq!(found.changed[0], "log.writes_in_flight is 4 instead of 1");
        assert_eq!(found.options, words("--value 1k"));
        let error = format!("{:#}", start("[log]\nbatch_bytes = 7", "--nodes 1", 2).err().unwrap());
        assert!(error.contains("--write") && error.contains(":2:15: `log.batch_bytes` is 7"), "{error}");
    }

    #[test]
    fn cores_reach_the_cpus_that_a_node_can_have() {
        let cores = |text, options| start(text, options, 48).unwrap().room.cores;
        assert_eq!(cores("cores = 2", "--nodes 1"), (1, 48));
        assert_eq!(cores("cores = '${env:LOGDRIVE_UNSET:-auto}'", "--nodes 3"), (16, 16));
        assert_eq!(cores("pin_from = 8", "--nodes 1"), (1, 40));
        assert_eq!(cores("cores = 2", "--nodes 3"), (2, 16));
        assert_eq!(cores("cores = 2", "--hosts a,b,c --groups 24"), (1, 24));
        assert_eq!(cores("cores = 2", "--nodes 1 --cores-per-node 4"), (4, 4));
    }
}
