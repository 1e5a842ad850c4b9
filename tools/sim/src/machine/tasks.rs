//! Long tasks, which a core hands to its helpers. The inner machine may have its own. Some other requests get one that does nothing, so
//! that any machine makes its core wait.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use logdrive::api::{ApplyEntry, Plan};
use logdrive_shard::{GroupId, LogIndex};

use crate::counts::{Marks, Tally};

/// One entry or read in this many gets a task.
const ONE_IN: u64 = 4;

/// Chooses the tasks of one core.
pub(crate) struct LongTasks {
    /// The last entry of each group that got one.
    planned: RefCell<BTreeMap<GroupId, LogIndex>>,
    reads: Cell<u64>,
    /// Makes replicas choose different entries.
    offset: u64,
    marks: Marks,
}

impl LongTasks {
    pub(crate) fn new(offset: u64, marks: Marks) -> LongTasks {
        LongTasks { planned: RefCell::default(), reads: Cell::new(0), offset, marks }
    }

    /// `own` is the plan of the inner machine.
    pub(super) fn plan_entry(&self, own: Option<Plan>, entry: &ApplyEntry<'_>, can_wait: bool) -> Plan {
        let is_chosen = (entry.index.0 + self.offset).is_multiple_of(ONE_IN)
            && self.planned.borrow().get(&entry.group) != Some(&entry.index);
        match own {
            Some(Plan::Aside(task)) => self.aside("helpers: key-value entries", task),
            Some(Plan::Later) => Plan::Later,
            _ if !is_chosen => Plan::Now(0),
            _ if can_wait => Plan::Later,
            _ => {
                self.planned.borrow_mut().insert(entry.group, entry.index);
                self.aside("helpers: entries", |_| {})
            }
        }
    }

    /// `own` is the plan of the inner machine, whose reply follows the group's `count`. `answer` makes a whole reply, and returns whether
    /// the read must wait for the time.
    pub(super) fn plan_query(
        &self,
        own: Option<Plan>,
        count: u64,
        answer: impl FnOnce(&mut Vec<u8>) -> bool,
    ) -> Plan {
        let (number, mut answered) = (self.reads.replace(self.reads.get() + 1), Vec::new());
        match own {
            Some(Plan::Aside(task)) => self.aside("helpers: key-value reads", move |reply| {
                reply.extend(count.to_le_bytes());
                task(reply);
            }),
            Some(Plan::Later) => Plan::Later,
            _ if !number.is_multiple_of(ONE_IN) => Plan::Now(0),
            _ if answer(&mut answered) => Plan::Later,
            _ => self.aside("helpers: reads", move |reply| reply.extend(answered)),
        }
    }

    fn aside(&self, case: &'static str, task: impl FnOnce(&mut Vec<u8>) + Send + 'static) -> Plan {
        self.marks.lock().expect("no count panics").tally(case);
        Plan::Aside(Box::new(task))
    }
}
