//! Embeds the source commit.

fn main() {
    logdrive_support::commit::embed();
}
