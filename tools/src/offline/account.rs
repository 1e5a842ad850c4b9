//! `logdrive account`: edits the accounts file. It contacts no node.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use logdrive_server::base::failure::{Exit, Failure};
use logdrive_server::base::output;
use logdrive_server::base::secrets::{self, PRIVATE, refused};
use logdrive_server::security::{Account, Accounts, PasswordHash, Right, generate_password};

const HEADER: &str =
    "# Written by `logdrive account`, which drops comments. Keep this file identical on all nodes.\n\n";

/// Arguments of `account`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The accounts file.
    #[arg(long, global = true, value_name = "FILE", default_value = "accounts.toml")]
    file: PathBuf,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Add an account, and create the file if needed.
    Add {
        name: String,
        #[command(flatten)]
        granted: RightsArgs,
        #[command(flatten)]
        password: NewPassword,
        /// Give these rights to clients that do not log in. Only for the account "default".
        #[arg(long, conflicts_with = "password_file")]
        no_password: bool,
    },
    /// Add a second password. Both work until the older one is retired.
    AddPassword {
        name: String,
        #[command(flatten)]
        password: NewPassword,
    },
    /// Remove the older of an account's two passwords.
    RetirePassword { name: String },
    /// Replace the rights of an account.
    SetRights {
        name: String,
        #[command(flatten)]
        granted: RightsArgs,
    },
    /// Remove an account. Nodes disconnect its clients.
    Remove { name: String },
    /// Show the accounts and the digest of the file.
    List,
}

#[derive(Debug, clap::Args)]
struct RightsArgs {
    /// The rights, separated by commas.
    #[arg(long, required = true, ignore_case = true, value_delimiter = ',')]
    rights: Vec<Right>,
}

#[derive(Debug, clap::Args)]
struct NewPassword {
    /// Read the password from this file. Without it, a random one is printed on standard output.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
}

pub(crate) fn run(Args { file, command }: &Args) -> Result<Exit, Failure> {
    let _lock = secrets::lock_directory_of(file)?;
    let mut accounts = match secrets::read(file) {
        Ok(bytes) if !bytes.is_empty() => {
            Accounts::parse(&bytes).map_err(|error| refused(file, error, ""))?
        }
        Err(error) if error.kind() != ErrorKind::NotFound || !matches!(command, Command::Add { .. }) => {
            return Err(refused(file, error, "specify the accounts file with --file"));
        }
        _ => Accounts::default(),
    };
    let mut generated = None;
    let mut hash = |new: &NewPassword| match &new.password_file {
        Some(path) => secrets::read_password(path).map(|password| PasswordHash::new(password.as_bytes())),
        None => Ok(PasswordHash::new(generated.insert(generate_password()).as_bytes())),
    };
    match command {
        Command::List => return output::print(&list(&accounts)).map(|()| Exit::Done),
        Command::Add { name, .. } if accounts.by_name.contains_key(name) => {
            return Err(refused(
                file,
                format_args!("account {name:?} already exists"),
                "change it with add-password or set-rights",
            ));
        }
        Command::Add { name, granted, password, no_password } => {
            let passwords = if *no_password { Vec::new() } else { vec![hash(password)?] };
            let account =
                Account { rights: granted.rights.clone().into(), passwords, no_password: *no_password };
            accounts.by_name.insert(name.clone(), account);
        }
        Command::AddPassword { name, password } => {
            let account = find(&mut accounts, name, file)?;
            account.passwords.push(hash(password)?);
            account.no_password = false;
        }
        Command::RetirePassword { name } => {
            let passwords = &mut find(&mut accounts, name, file)?.passwords;
            passwords.drain(..passwords.len().min(1));
        }
        Command::SetRights { name, granted } => {
            find(&mut accounts, name, file)?.rights = granted.rights.clone().into()
        }
        Command::Remove { name } => {
            find(&mut accounts, name, file)?;
            accounts.by_name.remove(name);
        }
    }
    accounts.check().map_err(|error| refused(file, error, "the file was not changed"))?;
    // Print first, so that a password is never stored without having been shown.
    if let Some(password) = generated {
        output::print(&format!("{password}\n"))?;
    }
    secrets::write(file, &(HEADER.to_owned() + &accounts.to_toml()), PRIVATE)?;
    if !accounts.by_name.values().any(|account| account.rights.has(Right::Admin)) {
        output::note("warning: no account has the admin right, so nobody can manage the cluster");
    }
    output::note(format_args!(
        "{}: written, digest {}; copy it to all nodes",
        file.display(),
        accounts.digest()
    ));
    Ok(Exit::Done)
}

fn find<'a>(accounts: &'a mut Accounts, name: &str, file: &Path) -> Result<&'a mut Account, Failure> {
    let missing =
        || refused(file, format_args!("there is no account {name:?}"), "`logdrive account list` shows them");
    accounts.by_name.get_mut(name).ok_or_else(missing)
}

fn list(accounts: &Accounts) -> String {
    let mut rows = vec![["account", "rights", "passwords"].map(String::from).to_vec()];
    for (name, account) in &accounts.by_name {
        rows.push(vec![name.clone(), account.rights.to_string(), account.passwords.len().to_string()]);
    }
    format!("{}digest {}\n", output::align(&rows), accounts.digest())
}
