//! Lists on the command line of `run`. They are expanded before parsing, so every option takes one.

use std::ffi::OsString;

use anyhow::{Result, bail};

use crate::load::endpoint::redact;

const POINTS_MAX: usize = 256;
/// A comma in these is part of the value.
const WHOLE: [&str; 11] = [
    "--dir",
    "--json",
    "--html",
    "--logdrive",
    "--ca",
    "--hosts",
    "--load-hosts",
    "--hosts-dir",
    "--ssh",
    "--data",
    "--cgroup",
];

/// One combination of the lists' items.
#[derive(Clone, Debug, Default)]
pub(crate) struct Variant {
    /// The command line with one item in place of each list.
    pub(crate) arguments: Vec<OsString>,
    /// The chosen items, such as `rate=50k`.
    pub(crate) choices: Vec<String>,
}

/// All combinations; the last list varies fastest. Commands other than `run` are left alone.
pub(crate) fn expand(arguments: Vec<OsString>) -> Result<Vec<Variant>> {
    if arguments.get(1).is_none_or(|command| command != "run") {
        return Ok(vec![Variant { arguments, choices: Vec::new() }]);
    }
    let mut variants = vec![Variant::default()];
    let mut previous = "";
    for argument in &arguments {
        let text = argument.to_str().unwrap_or_default();
        let (option, list) =
            text.split_once('=').filter(|_| text.starts_with("--")).unwrap_or((previous, text));
        previous = text;
        if !option.starts_with("--") || WHOLE.contains(&option) || !list.contains(',') {
            variants.iter_mut().for_each(|variant| variant.arguments.push(argument.clone()));
            continue;
        }
        let (name, list) = list.split_once('=').filter(|_| option == "--set").unwrap_or((&option[2..], list));
        let items = items(option, list)?;
        if variants.len() * items.len() > POINTS_MAX {
            bail!("the lists make more than {POINTS_MAX} combinations: shorten them");
        }
        let prefix = &text[..text.len() - list.len()];
        let choose = |variant: &Variant, item: &str| {
            let mut variant = variant.clone();
            variant.arguments.push(format!("{prefix}{item}").into());
            variant.choices.push(format!("{name}={}", redact(item)));
            variant
        };
        variants =
            variants.iter().flat_map(|variant| items.iter().map(|item| choose(variant, item))).collect();
    }
    Ok(variants)
}

fn items<'a>(option: &str, list: &'a str) -> Result<Vec<&'a str>> {
    let items: Vec<&str> = list.split(',').collect();
    if items.iter().any(|item| item.contains('@') && !item.contains("://")) {
        bail!("{option}: a comma separates the items of a list; in a password write it as %2C");
    }
    if items.iter().any(|item| item.len() == 3 && item.starts_with('0') && item.parse::<u16>().is_ok()) {
        bail!("{option} {list}: a comma separates the items of a list; write numbers without it");
    }
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expanded(line: &str) -> Result<Vec<Variant>> {
        expand(line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn list_options_expand_but_paths_do_not() {
        let variants = expanded("b run --groups=1,2 --json a,b --limit p99=1ms,p50=2ms").unwrap();
        assert_eq!(variants.len(), 4);
        assert_eq!(variants[1].arguments, ["b", "run", "--groups=1", "--json", "a,b", "--limit", "p50=2ms"]);
        assert_eq!(variants[2].choices, ["groups=2", "limit=p99=1ms"]);
        let variants = expanded("b run --hosts a,b --set log.a=1,2 --set=b=3").unwrap();
        assert_eq!(variants[1].arguments, ["b", "run", "--hosts", "a,b", "--set", "log.a=2", "--set=b=3"]);
        assert_eq!((variants.len(), &variants[1].choices[..]), (2, &["log.a=2".to_owned()][..]));
        assert_eq!(expanded("b snapshot --keys 1,2").unwrap().len(), 1);
    }

    #[test]
    fn commas_in_non_list_options_are_refused() {
        assert!(expanded("b run --clients 1,024").is_err());
        let error = expanded("b run --on redis://me:sec,ret@localhost").unwrap_err().to_string();
        assert!(error.contains("%2C") && !error.contains("sec"), "{error}");
    }
}
