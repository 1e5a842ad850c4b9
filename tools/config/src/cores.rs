//! A number of cores on a command line.

/// Stands for `auto`, until [`cores_per_node`] replaces it.
pub const AUTO_CORES: u16 = 0;

/// Whether a value asks to follow the machine.
pub fn is_auto(text: &str) -> bool {
    text.trim().eq_ignore_ascii_case("auto")
}

/// Reads a number up to `MAX`, or `auto`.
pub fn parse_cores<const MAX: u16>(text: &str) -> Result<u16, String> {
    let number = text.parse().ok().filter(|cores| (1..=MAX).contains(cores));
    number.or(is_auto(text).then_some(AUTO_CORES)).ok_or(format!("it must be from 1 to {MAX}, or auto"))
}

/// The cores of each of the `nodes` that share this machine.
pub fn cores_per_node(parsed: u16, nodes: u32) -> u16 {
    match parsed {
        AUTO_CORES => (u32::from(logdrive::runtime::available_cores(None)) / nodes.max(1)).max(1) as u16,
        cores => cores,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_divides_the_cpus_among_the_nodes() {
        let cores = |text, nodes| parse_cores::<64>(text).ok().map(|cores| cores_per_node(cores, nodes));
        assert_eq!(cores("Auto", 1), Some(logdrive::runtime::available_cores(None)));
        assert_eq!([cores("auto", 999), cores("64", 3)], [Some(1), Some(64)]);
        assert_eq!(["0", "65", "all"].map(|text| cores(text, 1)), [None; 3]);
    }
}
