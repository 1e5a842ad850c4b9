//! The keys that monitoring reads: `metrics` under `[listen]` and `[[nodes]]`, `zone` and `region`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use toml::Spanned;

use super::check::Check;
use super::file::{File, Node};

const ZONE_CHARS_MAX: usize = 63;

/// Monitoring as configured.
#[derive(Clone, Debug, Default)]
pub struct Monitoring {
    /// Where this node serves HTTP, if it does.
    pub listen: Option<SocketAddr>,
    /// The HTTP addresses of the nodes that have one.
    pub addresses: BTreeMap<u32, String>,
    /// The zones of the nodes that have one.
    pub zones: BTreeMap<u32, String>,
    /// Their regions, likewise.
    pub regions: BTreeMap<u32, String>,
}

impl Check<'_> {
    /// `taken` are the node's other listening addresses.
    pub(super) fn monitoring(&mut self, file: &File, taken: &[Option<SocketAddr>]) -> Monitoring {
        let nodes = file.nodes.get_ref();
        let places = nodes.iter().flat_map(|node| [("zone", &node.zone), ("region", &node.region)]);
        for (key, zone) in places.filter_map(|(key, place)| Some((key, place.as_ref()?))) {
            let name = zone.get_ref();
            if name.trim().is_empty()
                || name.chars().count() > ZONE_CHARS_MAX
                || name.contains(char::is_control)
            {
                self.refuse(
                    zone.span(),
                    format!("`{key}` must have 1 to {ZONE_CHARS_MAX} printable characters"),
                );
            } else if key == "region" && name.contains(',') {
                self.refuse(
                    zone.span(),
                    "`region` must have no comma, which separates the regions of a rule",
                );
            } else {
                self.literal(key, zone.span(), name.trim());
            }
        }
        let by_node = |key: fn(&Node) -> &Option<Spanned<String>>| -> BTreeMap<u32, String> {
            let pair =
                |node: &Node| Some((*node.id.get_ref(), key(node).as_ref()?.get_ref().trim().to_owned()));
            nodes.iter().filter_map(pair).collect()
        };
        let (addresses, zones) = (by_node(|node| &node.metrics), by_node(|node| &node.zone));
        let (written, advertised) = (file.listen.metrics.as_ref(), addresses.get(file.node.get_ref()));
        let listen = match written {
            Some(written) if written.get_ref().trim().eq_ignore_ascii_case("off") => None,
            _ => self.listen_at(file, "metrics", written, advertised.map(String::as_str)),
        };
        if let Some(listen) = listen
            && taken.iter().flatten().any(|other| other.port() == listen.port())
        {
            let reason =
                format!("metrics need a port of their own, but this node already uses {}", listen.port());
            self.refuse(written.map_or(file.node.span(), Spanned::span), reason);
        }
        Monitoring { listen, addresses, zones, regions: by_node(|node| &node.region) }
    }
}
