//! One case, and the outcomes that are allowed.
//!
//! A **running** victim writes the file again, reports the damage, or stops with an error that names the file. It is then killed.
//!
//! A **stopped** victim may refuse to start, if it names the file and changes no byte. Putting the file back is then the whole cure. Once it
//! runs, no answer is wrong while the intact node is down. When that node is back, every node has every write, and takes new ones.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

use logdrive_testkit_base::wait::{now, patience, retry, wait_for};
use logdrive_testkit_processes::{Cluster, Node};
use serde_json::Value;

use super::cases::{Case, Damage};
use super::fields::Layout;
use super::fixture::{Fixture, INTACT, LAGGING, VICTIM, copy_and_go_on, spawn, wait_until_applied};
use super::image::{Image, is_within, join, remove};
use super::kinds::Kind;
use super::model::{Client, Model};

const FAILED: i32 = 1;
const BAD_DIRECTORY: i32 = 3;
/// A group that rightly waits for the intact node gives no sign of that. It is asked for several election timeouts, and for longer
/// on a machine that answers slowly.
const POLLS: u32 = 25;
const PAUSE: Duration = Duration::from_millis(80);

/// Returns the outcome, or the faults. No node runs before or after.
pub(super) fn run(fixture: &Fixture, case: &Case, cluster: &mut Cluster) -> Result<String, String> {
    let aside = cluster.nodes[VICTIM].dir.with_extension("aside");
    remove(&aside);
    for node in &cluster.nodes {
        remove(&node.dir);
        node.clear_stderr();
    }
    let mut trial = Trial {
        fixture,
        case,
        nodes: &mut cluster.nodes,
        model: fixture.model.clone(),
        aside,
        before: Image::default(),
        damaged: Image::default(),
        outcome: Vec::new(),
        faults: Vec::new(),
    };
    trial.attempt(Trial::run);
    trial.kill_all();
    if trial.faults.is_empty() { Ok(trial.outcome.join(", ")) } else { Err(trial.faults.join("; ")) }
}

/// The victim's last warnings and errors.
pub(super) fn evidence(cluster: &Cluster) -> String {
    let stderr = cluster.nodes[VICTIM].stderr();
    let is_routine = |line: &str| line.is_empty() || line.contains(" INFO ") || line.contains("lost contact");
    let lines: Vec<_> = stderr.lines().filter(|line| !is_routine(line)).collect();
    format!("    {}", lines[lines.len().saturating_sub(12)..].join("\n    "))
}

struct Trial<'a> {
    fixture: &'a Fixture,
    case: &'a Case,
    nodes: &'a mut [Node],
    model: Model,
    /// Where the originals are.
    aside: PathBuf,
    /// The victim's directory just before and after the damage.
    before: Image,
    damaged: Image,
    outcome: Vec<&'static str>,
    faults: Vec<String>,
}

impl Trial<'_> {
    /// Records a failed assertion or wait, so that a lesser fault hides no worse one.
    fn attempt(&mut self, step: impl FnOnce(&mut Self)) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| step(self))) {
            let literal = panic.downcast_ref::<&str>().map(ToString::to_string);
            self.faults.push(literal.or_else(|| panic.downcast_ref().cloned()).unwrap_or_default());
        }
    }

    fn run(&mut self) {
        self.fixture.victim().write("", &self.nodes[VICTIM].dir);
        if self.case.is_running {
            self.damage_running();
            self.attempt(Trial::expect_reaction);
            self.kill_all();
        } else {
            (self.before, self.damaged) = self.damage(&self.fixture.earlier_writes).unwrap();
        }
        if !self.start_or_refuse() {
            if !self.put_back() {
                self.outcome.push("no copy to put back");
                return self.expect_all_writes(&[INTACT, LAGGING]);
            }
            let is_like_control = self.image() == *self.fixture.victim();
            spawn(self.fixture.store, &mut self.nodes[VICTIM]);
            assert!(self.nodes[VICTIM].wait_ready_or_end().is_ok(), "still refused with the file put back");
            // No peer has run, so from here on this is the control case, byte for byte.
            if is_like_control {
                return;
            }
        } else if self.case.only_peers_detect() {
            return self.expect_refusal_by_peer();
        }
        self.expect_no_wrong_answer();
        self.expect_all_writes(&[INTACT]);
        retry("only known files", || self.fixture.store.check_all_known(&self.image()));
    }

    /// Returns the directory before and after, or `None` if the file or field does not exist at the moment.
    fn damage(&self, earlier_writes: &Image) -> Option<(Image, Image)> {
        let before = Some(self.image()).filter(|image| self.case.fits(image))?;
        let older =
            if self.case.damage == Damage::OlderBoot { &self.fixture.earlier_boot } else { earlier_writes };
        self.case.inflict(&self.nodes[VICTIM].dir, &before, older, &self.aside);
        let damaged = self.image();
        assert_eq!(before == damaged, self.case.kinds.is_empty(), "only the control case changes nothing");
        Some((before, damaged))
    }

    fn damage_running(&mut self) {
        self.start(&[VICTIM, INTACT]);
        let mut client = Client::of_leaders(self.fixture.store, self.nodes);
        let earlier_writes = match self.case.damage {
            Damage::OlderWrites => copy_and_go_on(self.fixture.store, self.nodes, &mut self.model),
            _ => Image::default(),
        };
        (self.before, self.damaged) = wait_for("the file to damage", || {
            self.model.write_round(&mut client);
            self.nodes[VICTIM].while_frozen(|| self.damage(&earlier_writes))
        });
        self.model.write_while_possible(client);
    }

    fn expect_reaction(&mut self) {
        let changed = self.before.differences(&self.damaged);
        let needed = self.fixture.store.kinds().filter(|kind| !kind.is_expendable);
        let lost: Vec<_> = needed
            .filter(|kind| kind.find(&self.before).is_some_and(|path| changed.contains(path)))
            .collect();
        let reaction = wait_for("the running node to notice", || {
            std::thread::sleep(3 * PAUSE);
            if let Some(status) = self.nodes[VICTIM].poll_end() {
                assert!(
                    matches!(status.code(), Some(FAILED | BAD_DIRECTORY)),
                    "the running node ended with {status}"
                );
                assert!(
                    self.names_file(&self.nodes[VICTIM].stderr()),
                    "the running node stopped without naming the file"
                );
                return Some("stopped");
            }
            let storage = report(&self.nodes[VICTIM])?["storage"].take();
            let counters = ["damage_found", "harmless_damage", "store_damaged", "store_damaged_files"];
            if counters.iter().any(|counter| storage[counter].as_u64().unwrap() > 0) {
                return Some("reported");
            }
            let now = self.image();
            let is_whole = lost.iter().all(|kind| self.is_written_again(kind, &now));
            is_whole.then_some(if lost.is_empty() { "not needed" } else { "written again" })
        });
        assert!(!self.case.kinds.is_empty() || reaction == "not needed", "a healthy node has {reaction}");
        self.outcome.push(reaction);
    }

    /// The next start shows whether the new contents are right.
    fn is_written_again(&self, kind: &Kind, now: &Image) -> bool {
        let path = kind.find(&self.before).unwrap();
        let is_new = |path: &str| now.get(path).is_some() && now.get(path) != self.damaged.get(path);
        match kind.layout {
            // An append changes these too.
            Layout::Segment | Layout::Journal if now.get(path).is_some() => {
                let old = self.before.bytes(path);
                let used = kind.layout.fields(old).iter().map(|field| field.bytes.end).max().unwrap_or(0);
                now.bytes(path).starts_with(&old[..used])
            }
            Layout::Segment => false,
            Layout::Snapshot | Layout::Bundle => now
                .0
                .keys()
                .any(|path| (path.ends_with(".snapshot") || path.ends_with(".bundle")) && is_new(path)),
            _ => kind.family(now).into_iter().any(is_new),
        }
    }

    /// Returns whether the victim runs.
    fn start_or_refuse(&mut self) -> bool {
        let (before, said) = (self.image(), self.nodes[VICTIM].stderr().len());
        spawn(self.fixture.store, &mut self.nodes[VICTIM]);
        let Err(status) = self.nodes[VICTIM].wait_ready_or_end() else { return true };
        self.outcome.push("refused");
        if status.code() != Some(BAD_DIRECTORY) {
            self.faults.push(format!("the start ended with {status}"));
        }
        if !self.names_file(&self.nodes[VICTIM].stderr()[said..]) {
            self.faults.push(format!("the refusal names none of {:?}", self.paths()));
        }
        let after = self.image();
        if after != before {
            self.faults.push(format!("the refused start changed {:?}", before.differences(&after)));
        }
        false
    }

    /// Whether an error has the path of a damaged file, or else its directory and its name.
    fn names_file(&self, stderr: &str) -> bool {
        let errors = stderr.lines().filter(|line| !line.contains(" INFO ") && !line.contains(" WARN "));
        let words = errors.flat_map(|line| line.split(|c: char| !c.is_alphanumeric() && !"/._-".contains(c)));
        let words: Vec<_> = words.map(|word| format!("/{}/", word.trim_end_matches('.'))).collect();
        let has = |path: &str| words.iter().any(|word| word.contains(&format!("/{path}/")));
        let root = self.nodes[VICTIM].dir.file_name().unwrap().to_str().unwrap();
        self.paths().iter().any(|path| {
            let (parent, name) = path.rsplit_once('/').unwrap_or((root, path));
            has(parent) && (name.is_empty() || has(name) && !is_number(name)) || !name.is_empty() && has(path)
        })
    }

    /// Undoes the damage, apart from files that the node has written again. Returns false if it has appended to a damaged file, so
    /// that no whole copy exists.
    fn put_back(&self) -> bool {
        let (originals, now, targets) = (Image::read(&self.aside), self.image(), self.paths());
        let is_untouched = |path: &str| now.get(path) == self.damaged.get(path);
        for path in originals.differences(&self.damaged) {
            if targets.iter().any(|target| is_within(path, target)) && is_untouched(path) {
                let file = join(&self.nodes[VICTIM].dir, path);
                originals.get(path).map_or_else(|| remove(&file), |original| original.write(&file));
            }
        }
        let is_in_place = matches!(self.case.damage, Damage::Emptied | Damage::Cut | Damage::Flipped(_));
        let is_appended =
            |kind: &&Kind| matches!(kind.layout, Layout::Segment | Layout::Marks | Layout::Journal);
        !(is_in_place && self.case.kinds.iter().any(is_appended)) || targets.into_iter().all(is_untouched)
    }

    fn expect_no_wrong_answer(&mut self) {
        self.start(&[LAGGING]);
        self.nodes[LAGGING].wait_for_peers(1);
        let mut silent = Vec::from_iter(&self.model.groups);
        let (mut polls, deadline) = (0..POLLS, now() + patience() / 6);
        wait_for("a quorum with the lagging node", || {
            std::thread::sleep(PAUSE);
            // On a shared connection, a read that waits would hold up the others.
            silent.retain(|group| {
                match group.compare(&mut Client::impatient(self.fixture.store, self.nodes)) {
                    Ok(Some(wrong)) => panic!("WRONG ANSWER while the intact node is down: {wrong}"),
                    answer => answer.is_err(),
                }
            });
            // Without damage, the two must form a quorum. Otherwise the other cases would prove nothing.
            let is_over = !self.case.kinds.is_empty() && (polls.next().is_none() || now() > deadline);
            (silent.is_empty() || is_over).then_some(())
        });
        self.outcome.push(if silent.is_empty() { "right data" } else { "repaired by the peer" });
    }

    fn expect_all_writes(&mut self, returning: &[usize]) {
        self.start(returning);
        let mut client = Client::of_leaders(self.fixture.store, self.nodes);
        for group in &mut self.model.groups {
            if let Some(wrong) = retry("an answer with the intact node back", || group.compare(&mut client)) {
                panic!("WRONG ANSWER with the intact node back: {wrong}");
            }
            group.count(&mut client, "counter");
        }
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            wait_until_applied(node, &self.model);
            retry(&format!("the end of the repairs on node {}", node.id), || {
                let report = report(node).unwrap_or_default();
                let counts = ["/groups/damaged", "/groups/stopped", "/storage/store_damaged"];
                counts
                    .into_iter()
                    .find(|count| report.pointer(count).is_none_or(|it| it != 0))
                    .map_or(Ok(()), Err)
            });
        }
    }

    fn expect_refusal_by_peer(&mut self) {
        self.start(&[INTACT]);
        wait_for("the intact node to refuse the older copy", || {
            let is_refused =
                |peer: &Value| peer["node"] == self.nodes[VICTIM].id && peer["refused"].is_string();
            report(&self.nodes[INTACT])?["peers"].as_array()?.iter().any(is_refused).then_some(())
        });
        self.outcome.push("UNDETECTABLE by the node, refused by the peer");
        self.nodes[VICTIM].kill();
        self.expect_all_writes(&[LAGGING]);
    }

    fn start(&mut self, nodes: &[usize]) {
        for &node in nodes {
            if !self.nodes[node].dir.exists() {
                self.fixture.nodes[node].write("", &self.nodes[node].dir);
            }
            spawn(self.fixture.store, &mut self.nodes[node]);
        }
        nodes.iter().for_each(|node| self.nodes[*node].wait_ready());
    }

    fn kill_all(&mut self) {
        self.nodes.iter_mut().filter(|node| node.is_started()).for_each(Node::kill);
    }

    fn image(&self) -> Image {
        Image::read(&self.nodes[VICTIM].dir)
    }

    fn paths(&self) -> Vec<&str> {
        self.case.kinds.iter().map(|kind| kind.find(&self.before).unwrap()).collect()
    }
}

/// Such a name means nothing without its directory.
fn is_number(name: &str) -> bool {
    name.parse::<u64>().is_ok()
}

fn report(node: &Node) -> Option<Value> {
    let json: String = redis::cmd("LOGDRIVE").arg("REPORT").query(&mut node.connect()?).ok()?;
    Some(serde_json::from_str(&json).unwrap())
}
