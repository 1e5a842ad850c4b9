//! Requests that may be sent more than once.

use logdrive_formats::api::Request;

/// Makes a request for each attempt, which owns it.
pub(super) trait Draft: Sync {
    /// The request, possibly without its payload.
    fn head(&self) -> &Request;
    fn to_request(&self) -> Request;
}

impl Draft for Request {
    fn head(&self) -> &Request {
        self
    }

    fn to_request(&self) -> Request {
        self.clone()
    }
}

/// Encoding the payload again after a failure saves keeping a copy for every call.
impl<Encode: Fn() -> Vec<u8> + Sync> Draft for (Request, Encode) {
    fn head(&self) -> &Request {
        &self.0
    }

    fn to_request(&self) -> Request {
        Request { action: self.0.action.clone(), payload: self.1() }
    }
}
