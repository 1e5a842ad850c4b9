//! LOGDRIVE CATALOG: reads and changes the cluster's catalog.

use logdrive::runtime::CoreClient;
use logdrive_catalog::{CatalogService, Command, LEVEL_WITH_CATALOG};
use serde_json::json as object;

use super::reply::{AdminResult, json, refusal, refuse};
use crate::resp::request::Arguments;

/// An admin request that concerns the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CatalogRequest {
    /// `CATALOG SHOW`, on its leader.
    Show,
    /// `CATALOG SUBMIT json` and `CATALOG STOP`, on its leader.
    Submit(Box<Command>),
    /// `CATALOG WITHOUT json`: nodes that the first catalog need not wait for.
    Without(Vec<u32>),
    /// `CATALOG DISCARD group`: removes a replica that its group has left behind.
    Discard(u64),
    /// `CATALOG REBUILD [FORCE]`
    Rebuild { force: bool },
}

pub(super) fn parse(sub: &[u8], arguments: Arguments<'_>) -> Result<CatalogRequest, String> {
    let request = match (sub, arguments.len()) {
        (b"show", 3) => Ok(CatalogRequest::Show),
        (b"stop", 3) => Ok(CatalogRequest::Submit(Command::Stop.into())),
        (b"rebuild", 3) => Ok(CatalogRequest::Rebuild { force: false }),
        (b"rebuild", 4) if arguments.get(3).eq_ignore_ascii_case(b"force") => {
            Ok(CatalogRequest::Rebuild { force: true })
        }
        (b"submit", 4) => serde_json::from_slice(arguments.get(3))
            .map(|request| CatalogRequest::Submit(Command::Request(request).into())),
        (b"without", 4) => serde_json::from_slice(arguments.get(3)).map(CatalogRequest::Without),
        (b"discard", 4) => serde_json::from_slice(arguments.get(3)).map(CatalogRequest::Discard),
        _ => {
            return Err(
                "ERR use CATALOG SHOW | SUBMIT json | STOP | WITHOUT json | DISCARD group | REBUILD [FORCE]"
                    .to_owned(),
            );
        }
    };
    request.map_err(|error| format!("ERR invalid catalog request at column {}", error.column()))
}

pub(super) async fn perform(
    client: &CoreClient,
    service: Option<&CatalogService>,
    request: CatalogRequest,
) -> AdminResult {
    let service = service.ok_or_else(|| refuse("NOCATALOG", "this node runs without a catalog"))?;
    if client.level() < LEVEL_WITH_CATALOG {
        return Err(refuse("NOCATALOG", "the cluster has no catalog yet: run `logdrive cluster upgrade`"));
    }
    let result = match request {
        CatalogRequest::Show => service
            .read(client)
            .await
            .map(|catalog| json(&(catalog, service.directory().overview.clone().unwrap_or_default()))),
        CatalogRequest::Submit(command) => service.submit(client, &command).await,
        CatalogRequest::Without(nodes) => {
            service.excuse(nodes);
            Ok(json(&object!({ "node": client.node().0 })))
        }
        CatalogRequest::Discard(group) => service
            .discard(client, logdrive::GroupId(group))
            .await
            .map(|()| json(&object!({ "node": client.node().0 }))),
        CatalogRequest::Rebuild { force: false } if !client.hears_majority() => {
            return Err(refuse(
                "MINORITY",
                "this node hears no majority of the nodes that it lists or has ever met, and the catalog may be alive on the others; pass --force only if they are gone for good",
            ));
        }
        CatalogRequest::Rebuild { .. } if service.directory().overview.is_some() => {
            return Err(refuse(
                "HASCATALOG",
                "the catalog has a leader, and keeps itself in step with the groups",
            ));
        }
        CatalogRequest::Rebuild { .. } => {
            service.rebuild(client).await.map(|group| json(&object!({ "group": group.0 })))
        }
    };
    result.map_err(|error| refusal(client, error))
}
