//! What the HTTP port serves.

use super::http::Response;
use super::{Monitor, json, metrics, page};
use crate::group::Groups;
use crate::os;

const JSON: &str = "application/json";
const UNAVAILABLE: &str = "503 Service Unavailable";

pub(super) fn respond(monitor: &Monitor, target: &str) -> Response {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let starting = || Response::text(UNAVAILABLE, "the node is starting");
    match path.trim_end_matches('/') {
        "" => Response::ok("text/html; charset=utf-8", include_str!("page.html")),
        "/live" => probe("live", monitor.phase().liveness(os::now())),
        "/ready" => probe("ready", monitor.phase().readiness(os::now())),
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
        "/status.json" => {
            page::status_json(monitor).map_or_else(starting, |json| Response::ok(JSON, &json[..]))
        }
        _ => Response::text(
            "404 Not Found",
            "this port serves /, /metrics, /live, /ready, /status.json and /report.json",
        ),
    }
}

fn probe(word: &str, outcome: Result<(), &str>) -> Response {
    outcome.map_or_else(|why| Response::text(UNAVAILABLE, why), |()| Response::text("200 OK", word))
}

/// Prometheus repeats a parameter that has several values.
fn wanted_groups(query: &str) -> Result<Vec<Groups>, String> {
    form_urlencoded::parse(query.as_bytes())
        .filter(|(key, _)| key == "groups")
        .map(|(_, groups)| groups.parse())
        .collect()
}
