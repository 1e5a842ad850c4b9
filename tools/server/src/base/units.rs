//! Sizes, times and addresses.

use std::ops::RangeInclusive;

pub use logdrive_config::Bytes;

/// Parses a flag that is a number of seconds, or a time with units. More than a century is as good as for ever.
pub fn seconds<T: From<u32>>(text: &str) -> Result<T, String> {
    Ok(u32::try_from(time_in("s", text)?).unwrap_or(u32::MAX).into())
}

/// The parser of a flag that is a number of milliseconds, or a time with units.
pub fn millis(range: RangeInclusive<u64>) -> impl Fn(&str) -> Result<u64, String> + Clone {
    move |text| match time_in("ms", text)? {
        time if time < *range.start() => Err(format!("it must be at least {} ms", range.start())),
        time if time > *range.end() => Err(format!("it must be at most {} ms", range.end())),
        time => Ok(time),
    }
}

fn time_in(unit: &str, text: &str) -> Result<u64, String> {
    text.trim().parse().or_else(|_| logdrive_config::duration_in(unit, text))
}

/// Splits `host:port`; the host may be a name, an IPv4 address or an IPv6 address in brackets.
pub fn split_address(address: &str) -> Result<(&str, u16), String> {
    let wrong = |why: &str| format!("`{address}` is not an address: {why}");
    if let Some(reason) = url_reason(address) {
        return Err(reason);
    }
    let (host, port) = address
        .rsplit_once(':')
        .ok_or_else(|| wrong("a port is missing; write host:port, as in \"127.0.0.1:7001\""))?;
    let port: u16 = port.parse().map_err(|_| wrong(&format!("`{port}` is not a port (1 to 65535)")))?;
    if port == 0 {
        return Err(wrong("nothing can connect to port 0"));
    }
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() {
        return Err(wrong("the host is missing"));
    }
    if host.contains(':') && !is_bracketed {
        return Err(wrong("put an IPv6 address in brackets, as in \"[::1]:7001\""));
    }
    if host.chars().any(|c| c.is_whitespace() || c == '/' || c == ',') {
        return Err(wrong("a host cannot contain spaces, slashes or commas"));
    }
    Ok((host, port))
}

/// The error message for an address that is written as a URL.
pub fn url_reason(address: &str) -> Option<String> {
    let (scheme, rest) = address.split_once("://")?;
    let bare = rest.rsplit('@').next()?.split('/').next()?;
    Some(format!(
        "this is a URL, not an address: leave out `{scheme}://` and write host:port only, as in \"{bare}\""
    ))
}

/// Why other machines cannot reach a host, and the remedy.
pub fn unreachable_host(host: &str) -> Option<(String, &'static str)> {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let ip = bare.split('%').next()?.parse::<std::net::IpAddr>();
    if host == "*" || ip.as_ref().is_ok_and(|ip| ip.to_canonical().is_unspecified()) {
        let help = "[[nodes]] says where others reach a node: write its real address or name. 0.0.0.0 belongs under [listen]";
        Some((format!("{host} means every interface, and other machines cannot connect to it"), help))
    } else if ip.is_ok() {
        None
    } else if host.starts_with('[') {
        Some((format!("{host} is not an IPv6 address"), "write it as in \"[2001:db8::1]:7001\""))
    } else if host.chars().all(|c| c.is_ascii_digit() || c == '.') {
        Some((
            format!("{host} is not an IP address"),
            "an IPv4 address is four numbers from 0 to 255, without leading zeros",
        ))
    } else if !host.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_')) {
        Some((
            format!("{host:?} is not a host name"),
            "a name consists of letters, digits, dots and hyphens; a variable is ${env:NAME}",
        ))
    } else {
        None
    }
}

/// Whether an advertised host is reachable only from this machine.
pub fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    bare == "localhost" || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_split() {
        assert_eq!(split_address("db-1.example:7001"), Ok(("db-1.example", 7001)));
        assert_eq!(split_address("[::1]:7001"), Ok(("[::1]", 7001)));
        for bad in ["7001", "host:", "host:0", "host:70000", ":7001", "::1:7001", "a b:1", "host:port"] {
            assert!(split_address(bad).is_err(), "{bad}");
        }
        assert!(is_loopback("[::1]") && is_loopback("localhost") && is_loopback("127.0.0.2"));
        assert!(!is_loopback("10.0.0.1") && !is_loopback("example.org"));
    }
}
