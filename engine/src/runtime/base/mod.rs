//! The public settings, errors and status reports. They are plain data.

pub(super) mod admin_error;
pub(super) mod cores_error;
pub(super) mod dirs;
pub(super) mod drive_error;
pub(super) mod drives;
pub(super) mod last_boot;
pub(super) mod settings;
pub(super) mod stages;
pub(super) mod start_error;
pub(super) mod status;
