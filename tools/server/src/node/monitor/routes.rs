//! What the HTTP port serves.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::http::Response;
use super::{Monitor, json, metrics, page};
use crate::base::groups::Groups;
use crate::base::os;
use crate::diagnosis::stop;

const JSON: &str = "application/json";
const UNAVAILABLE: &str = "503 Service Unavailable";

/// Requests of one kind that may wait for cores or other nodes. Two kinds together leave connections for the probes.
const WAITING_MAX: usize = super::CONNECTIONS_MAX * 3 / 8;

pub(super) struct Routes {
    monitor: Arc<Monitor>,
    pages: AtomicUsize,
    surveys: AtomicUsize,
}

impl Routes {
    pub(super) fn new(monitor: Arc<Monitor>) -> Routes {
        Routes { monitor, pages: 0.into(), surveys: 0.into() }
    }

    pub(super) fn respond(&self, target: &str) -> Response {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = path.trim_end_matches('/');
        let waiting = match path {
            "/status.json" | "/can-stop" => &self.pages,
            "/metrics" | "/report.json" => &self.surveys,
            _ => return respond(&self.monitor, path, query),
        };
        let response = match waiting.fetch_add(1, Ordering::Relaxed) {
            ..WAITING_MAX => respond(&self.monitor, path, query),
            _ => Response::text("429 Too Many Requests", "too many requests are waiting: try again"),
        };
        waiting.fetch_sub(1, Ordering::Relaxed);
        response
    }
}

fn respond(monitor: &Arc<Monitor>, path: &str, query: &str) -> Response {
    let starting = || Response::text(UNAVAILABLE, "the node is starting");
    match path {
        "" => Response::ok("text/html; charset=utf-8", include_str!("page.html")),
        "/live" => probe("live", monitor.phase().liveness(os::now())),
        "/ready" => probe("ready", monitor.readiness(None)),
        "/can-stop" => monitor.survey().map_or_else(starting, |reading| {
            let verdict = stop::judge(&page::cluster(monitor, &reading), monitor.node);
            Response::text(if verdict.can_stop { "200 OK" } else { UNAVAILABLE }, &verdict.text())
        }),
        "/metrics" => match wanted_groups(query) {
            Ok(groups) => {
                Response::ok("text/plain; version=0.0.4; charset=utf-8", metrics::scrape(monitor, &groups))
            }
            Err(_) => {
                Response::text("400 Bad Request", "`groups` must be a number, a list such as 1-16,20, or all")
            }
        },
        "/report.json" => monitor
            .survey()
            .map_or_else(starting, |reading| Response::ok(JSON, json(&monitor.public_report(&reading)))),
        "/status.json" => monitor
            .survey()
            .map_or_else(starting, |reading| Response::ok(JSON, page::status_json(monitor, &reading))),
        _ => Response::text(
            "404 Not Found",
            "this port serves /, /metrics, /live, /ready, /can-stop, /status.json and /report.json",
        ),
    }
}

fn probe(word: &str, outcome: Result<(), impl AsRef<str>>) -> Response {
    outcome.map_or_else(|why| Response::text(UNAVAILABLE, why.as_ref()), |()| Response::text("200 OK", word))
}

/// Prometheus repeats a parameter that has several values.
fn wanted_groups(query: &str) -> Result<Vec<Groups>, String> {
    form_urlencoded::parse(query.as_bytes())
        .filter(|(key, _)| key == "groups")
        .map(|(_, groups)| groups.parse())
        .collect()
}
