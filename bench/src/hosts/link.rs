//! The connection to one host: a remote shell that receives this program and runs it as an agent.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::process::{ChildStdin, ChildStdout, Command};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use rustix::process::Signal;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::messages::{FromAgent, LEASE, Question, ToAgent};
use crate::child::{self, Child, Process};
use crate::{clock, signals};

/// The shell prints this and its machine's type, after whatever a login prints.
const GREETING: &str = "logdrive-bench-host ";
const PING_INTERVAL: Duration = Duration::from_millis(250);
/// The clocks' offset is that of the quickest of this many pings.
const PINGS_KEPT: usize = 64;
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// The time for logging in and copying the program.
const START_MAX: Duration = Duration::from_secs(600);
const ANSWER_MAX: Duration = Duration::from_secs(600);
const STOP_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

pub(super) struct Link {
    pub(super) name: String,
    shell: Mutex<std::process::Child>,
    state: Mutex<State>,
    answers: Mutex<Receiver<Result<Value, String>>>,
}

#[derive(Default)]
struct State {
    /// `None` once the link is closed or lost.
    output: Option<Sender<ToAgent>>,
    /// The running processes, each with the receiver of its lines.
    processes: BTreeMap<u32, Sender<String>>,
    last_id: u32,
    /// The round trips of the last pings, with the offsets that they gave.
    pings: VecDeque<(u64, i64)>,
    heard_at: u64,
    loss: Option<String>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The shell reads this from its input, so nothing is quoted for the command that reaches the host. Each step is answered before
/// more is sent, because the shell and `head` may read ahead.
fn script(program_bytes: usize) -> String {
    format!(
        "TMPDIR=$(mktemp -d \"${{TMPDIR:-/var/tmp}}/logdrive-bench.XXXXXX\") || exit; export TMPDIR; f=$TMPDIR/logdrive-bench; \
         trap 'rm -rf \"$TMPDIR\"' EXIT; trap exit HUP PIPE TERM; echo; echo {GREETING}$(uname -m); \
         timeout {} head -c {program_bytes} >\"$f\" && chmod 700 \"$f\" && \"$f\" --version && \"$f\" agent --remove-program; exit\n",
        START_MAX.as_secs()
    )
}

impl Link {
    /// Starts the remote shell; call this from the main thread. The program is copied in the background.
    pub(super) fn open(name: &str, command: &mut Command, program: Arc<Vec<u8>>) -> Result<Arc<Link>> {
        let mut shell = child::spawn_piped(command, Signal::TERM)?;
        let (mut input, output) =
            shell.stdin.take().zip(shell.stdout.take()).context("the shell has no pipes")?;
        let ((sender, outgoing), (answered, answers)) = (channel(), channel());
        let state = State { output: Some(sender), heard_at: clock::now_nanos(), ..State::default() };
        let link = Arc::new(Link {
            name: name.to_owned(),
            shell: shell.into(),
            state: state.into(),
            answers: answers.into(),
        });
        let (reader, writer, watcher) = (Arc::clone(&link), Arc::clone(&link), Arc::clone(&link));
        let how = format!("{command:?}").replace('"', "");
        std::thread::spawn(move || {
            let mut output = BufReader::new(output);
            if let Err(error) = install(&mut input, &mut output, &program, &how) {
                return reader.lose(&format!("cannot start the benchmark on {}: {error:#}", reader.name));
            }
            std::thread::spawn(move || {
                writer.ping();
                outgoing.iter().try_for_each(|message| writeln!(input, "{}", serde_json::json!(message)))
            });
            let messages = output.lines().map_while(|line| serde_json::from_str(&line.ok()?).ok());
            messages.for_each(|message| reader.on_message(message, &answered));
            reader.lose(&format!(
                "lost host {}: its connection closed, or the benchmark there was stopped",
                reader.name
            ));
        });
        std::thread::spawn(move || watcher.watch());
        Ok(link)
    }

    fn send(&self, message: ToAgent) {
        lock(&self.state).output.as_ref().map(|output| output.send(message));
    }

    fn ping(&self) {
        self.send(ToAgent::Ping(clock::shared_nanos()));
    }

    /// Renews the agent's lease, and gives up on a silent host.
    fn watch(&self) {
        let mut is_announced = false;
        loop {
            std::thread::sleep(PING_INTERVAL);
            let state = lock(&self.state);
            let (is_open, has_started, silence) =
                (state.output.is_some(), !state.pings.is_empty(), clock::since(state.heard_at));
            drop(state);
            if !is_open {
                return;
            } else if silence > if has_started { SILENCE_MAX } else { START_MAX } {
                let (name, silence, lease) = (&self.name, silence.as_secs(), LEASE.as_secs());
                self.lose(&format!(
                    "lost host {name}: no answer for {silence} s. If it is still running, it removes the benchmark's processes \
                     and data by itself within {lease} s"
                ));
                return lock(&self.shell).signal(Signal::KILL, true);
            } else if has_started {
                self.ping();
            } else if silence > SILENCE_MAX && !std::mem::replace(&mut is_announced, true) {
                let (name, limit) = (&self.name, START_MAX.as_secs());
                crate::terminal::note(&format!(
                    "waiting for {name} to log in and take the program, for at most {limit} s"
                ));
            }
        }
    }

    fn on_message(&self, message: FromAgent, answered: &Sender<Result<Value, String>>) {
        let mut state = lock(&self.state);
        state.heard_at = clock::now_nanos();
        match message {
            FromAgent::Pong { sent, now } => {
                let round_trip = clock::shared_nanos().saturating_sub(sent);
                state.pings.truncate(PINGS_KEPT - 1);
                state
                    .pings
                    .push_front((round_trip, now.wrapping_sub(sent.wrapping_add(round_trip / 2)) as i64));
            }
            FromAgent::Line { id, line } => _ = state.processes.get(&id).map(|lines| lines.send(line)),
            FromAgent::Ended { id } => _ = state.processes.remove(&id),
            FromAgent::Answer(answer) => _ = answered.send(answer),
        }
    }

    fn lose(&self, why: &str) {
        let mut state = lock(&self.state);
        state.loss.get_or_insert_with(|| why.to_owned());
        state.output = None;
        state.processes.clear();
    }

    /// The shortest recent round trip in nanoseconds, and how far the host's clock is ahead, to within half of that.
    pub(super) fn timing(&self) -> (u64, i64) {
        lock(&self.state).pings.iter().min().copied().unwrap_or_default()
    }

    pub(super) fn ask<T: DeserializeOwned>(&self, question: Question) -> Result<T> {
        let (answers, start) = (lock(&self.answers), clock::now_nanos());
        self.send(ToAgent::Ask(question));
        while clock::since(start) < ANSWER_MAX {
            match answers.recv_timeout(POLL) {
                Ok(answer) => {
                    let answer = answer.map_err(|reason| anyhow!("on {}: {reason}", self.name))?;
                    return Ok(serde_json::from_value(answer)?);
                }
                Err(RecvTimeoutError::Timeout) => signals::check()?,
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if lock(&self.state).loss.is_some() {
                break;
            }
        }
        bail!(lock(&self.state).loss.clone().unwrap_or_else(|| format!("{} does not answer", self.name)))
    }

    /// Starts this program on the host.
    pub(super) fn spawn(self: &Arc<Link>, name: &str, arguments: Vec<String>) -> Child {
        let ((sender, lines), mut state) = (channel(), lock(&self.state));
        state.last_id += 1;
        let id = state.last_id;
        if state.loss.is_none() {
            state.processes.insert(id, sender);
        }
        drop(state);
        self.send(ToAgent::Spawn { id, arguments });
        let process = RemoteProcess { link: Arc::clone(self), id };
        Child::new(&format!("{name} on {}", self.name), Box::new(process), Signal::KILL, lines)
    }

    /// Tells the agent to clean up and end.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.output = None;
        if state.pings.is_empty() {
            // It is still logging in or copying.
            lock(&self.shell).signal(Signal::TERM, true);
        }
    }

    /// Call it after [`Link::close`].
    pub(super) fn wait(&self) {
        let start = clock::now_nanos();
        while lock(&self.shell).is_running() && clock::since(start) < STOP_MAX {
            std::thread::sleep(POLL);
        }
        lock(&self.shell).signal(Signal::KILL, true);
    }
}

fn install(
    input: &mut ChildStdin,
    output: &mut BufReader<ChildStdout>,
    program: &[u8],
    how: &str,
) -> Result<()> {
    let mut line_after = |prefix: &str| {
        (&mut *output)
            .lines()
            .map_while(Result::ok)
            .find_map(|line| Some(line.strip_prefix(prefix)?.to_owned()))
    };
    // A shell that did not start is noticed by its silence.
    let _ = input.write_all(script(program.len()).as_bytes());
    let machine = line_after(GREETING).with_context(|| {
        format!(
            "`{how}` gave no shell; it must work without asking for a password (--ssh names another command)"
        )
    })?;
    let ours = std::env::consts::ARCH;
    ensure!(
        machine == ours,
        "it is an {machine} machine, and this program is for {ours}: run the benchmark from there"
    );
    input.write_all(program).context("cannot copy this program to $TMPDIR or /var/tmp; is that full?")?;
    line_after("logdrive-bench ").map(drop).context(
        "this program does not run there: build it on a system with the same C library, and set $TMPDIR there if /var/tmp forbids programs",
    )
}

struct RemoteProcess {
    link: Arc<Link>,
    id: u32,
}

impl Process for RemoteProcess {
    fn write_line(&mut self, line: &str) -> std::io::Result<()> {
        if !self.is_running() {
            return Err(std::io::ErrorKind::BrokenPipe.into());
        }
        self.link.send(ToAgent::Line { id: self.id, line: line.to_owned() });
        Ok(())
    }

    fn close_input(&mut self) {
        self.link.send(ToAgent::CloseInput { id: self.id });
    }

    fn signal(&mut self, signal: Signal, _to_group: bool) {
        self.link.send(ToAgent::Signal { id: self.id, signal: signal.as_raw() });
    }

    fn is_running(&mut self) -> bool {
        lock(&self.link.state).processes.contains_key(&self.id)
    }

    fn clock_offset(&self) -> i64 {
        self.link.timing().1
    }

    fn loss(&self) -> Option<String> {
        lock(&self.link.state).loss.clone()
    }
}
