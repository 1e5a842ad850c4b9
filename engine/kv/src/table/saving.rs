//! Keeping what live views still need when a record changes.

use std::cell::RefCell;
use std::rc::Rc;

use super::Change;
use super::overlay::Overlay;
use crate::record::Record;

/// Whether anything other than the table still holds the view.
pub(super) fn is_alive(view: &Rc<RefCell<Overlay>>) -> bool {
    Rc::strong_count(view) > 1
}

/// Whether any view has yet to write the record.
#[inline(never)]
pub(super) fn seen(views: &[Rc<RefCell<Overlay>>], record: &Record) -> bool {
    views.iter().any(|view| is_alive(view) && view.borrow().awaits(record))
}

/// Gives a record that was changed or removed to the views that have yet to write it.
#[inline(never)]
pub(super) fn save(views: &[Rc<RefCell<Overlay>>], record: Record) {
    let mut waiting = views.iter().filter(|view| is_alive(view) && view.borrow().awaits(&record));
    let Some(last) = waiting.next_back() else { return };
    for view in waiting {
        view.borrow_mut().save(record.clone());
    }
    last.borrow_mut().save(record);
}

/// Tells those views how to undo a change that is about to be made in place. Returns false if they need a copy instead.
#[inline(never)]
pub(super) fn note_undo(views: &[Rc<RefCell<Overlay>>], record: &Record, change: Change<'_>) -> bool {
    let written = if let Change::Write(at, part) = change { at..at + part.len() } else { 0..0 };
    let mut waiting = views.iter().filter(|view| is_alive(view) && view.borrow().awaits(record));
    waiting.all(|view| view.borrow_mut().undo.note(record, written.clone()))
}
