//! Turns a service's use of glommio into a start error, on a node that has lost glommio along with io_uring.
//!
//! Services that need no glommio rarely say so, and they must keep working. So they all run, and glommio's panic shows which one needs it.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, OnceLock};

use futures_lite::FutureExt;

use crate::panics::{NO_GLOMMIO, message_of};
use crate::runtime::base::start_error::StartError;
use crate::runtime::client::core_client::Service;

/// Holds what came first: true for a use of glommio, false for the end of the start.
#[derive(Clone, Default)]
pub(super) struct GlommioGuard(Arc<OnceLock<bool>>);

impl GlommioGuard {
    /// Watches these services.
    pub(super) fn around(services: &mut Vec<Box<Service>>) -> GlommioGuard {
        let guard = GlommioGuard::default();
        *services = services.drain(..).map(|service| guard.clone().watch(service)).collect();
        guard
    }

    fn watch(self, service: Box<Service>) -> Box<Service> {
        Box::new(move |client| {
            let (guard, made) = (self.clone(), catch_unwind(AssertUnwindSafe(|| service(client))));
            Box::pin(async move {
                let ended = match made {
                    Ok(future) => AssertUnwindSafe(future).catch_unwind().await,
                    Err(panic) => Err(panic),
                };
                let Err(panic) = ended else { return };
                if message_of(panic.as_ref()) != NO_GLOMMIO || !*guard.0.get_or_init(|| true) {
                    resume_unwind(panic);
                }
            })
        })
    }

    /// From now on, a use of glommio ends the process like any other panic.
    pub(super) fn end_start(self) -> Result<(), StartError> {
        if *self.0.get_or_init(|| false) { Err(StartError::NeedsGlommio) } else { Ok(()) }
    }
}
