//! `logdrive-bench`: benchmarks for logdrive.

fn main() -> std::process::ExitCode {
    logdrive_bench::main()
}
