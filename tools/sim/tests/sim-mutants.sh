#!/usr/bin/env bash
# Shows which known bugs (src/mutant.rs of wal, shard and engine) the simulator alone finds. Exits non-zero if one survives.
# tools/sim/README.md lists those that rely on other tests.
#
#   tests/sim-mutants.sh               all mutants, one after the other: which seed found it, and which assertion
#   tests/sim-mutants.sh NAME...       these mutants
#
# A debug build with the feature `mutants` has all of them, and LOGDRIVE_MUTANT turns one on.
#
#   LOGDRIVE_SEEDS      seeds at most, over all profiles (2000)
#   LOGDRIVE_PROFILES   profiles, in turn (default membership network disk swarm)
#   LOGDRIVE_CHUNK      seeds of a profile before the next one has its turn (10)
#   LOGDRIVE_TICKS      simulated milliseconds of troubles (20000)
#   LOGDRIVE_NO_BUILD   if set, use the program that `cargo test --workspace` has built
cd "$(dirname "$0")/../../.." || exit 2
seeds_max=${LOGDRIVE_SEEDS:-2000}
profiles=${LOGDRIVE_PROFILES:-default membership network disk swarm}
chunk=${LOGDRIVE_CHUNK:-10}
ticks=${LOGDRIVE_TICKS:-20000}
logdrive=${CARGO_TARGET_DIR:-$PWD/target}/debug/logdrive
export RUST_BACKTRACE=0

names() {
    sed -n 's/.*= Mutant("\([a-z_]*\)");$/\1/p' wal/src/mutant.rs shard/src/mutant.rs engine/formats/src/mutant.rs
}

# The option of the runs that reach a mutant.
option_for() {
    if [[ $1 =~ ^(fence_ignored|ready_when_elected|age_from_confirmation|feed_guesses|order_ignored|pledge_broken)$ ]]; then
        echo --dynamic-groups --programs
    elif [ "$1" = recovers_absorbed ]; then
        echo --merges --recover
    elif [ "$1" = backs_up_absorbed ]; then
        echo --merges --backups
    elif names | sed -n '/^frozen_writes$/,/^merge_ignores_holds$/p' | grep -qx "$1"; then
        echo --merges --on-disk
    elif names | sed -n '/^refounding_keeps_sessions$/,/^fences_one$/p' | grep -qx "$1"; then
        echo --dynamic-groups --recover
    elif names | sed -n '/^record_apart$/,/^wiped_early$/p' | grep -qx "$1"; then
        echo --on-disk
    elif [ "$1" = change_during_split ] || names | sed -n '/^group_forgotten$/,/^snapshots_outlive_replica$/p' | grep -qx "$1"; then
        echo --dynamic-groups
    elif names | sed -n '/^cut_without_hold$/,/^cut_unconfirmed$/p' | grep -qx "$1"; then
        echo --backups
    fi
}

[ -n "${LOGDRIVE_NO_BUILD:-}" ] || cargo build --locked --quiet --bin logdrive --features logdrive/mutants || exit 2

# Runs seeds until one breaks. Prints how many it took and what broke.
hunt() {
    local tried=0 from=1 profile found
    while :; do
        for profile in $profiles; do
            [ "$tried" -lt "$seeds_max" ] || return 1
            found=$(LOGDRIVE_MUTANT=$1 "$logdrive" sim --seeds "$from..$((from + chunk))" --ticks "$ticks" \
                --profile "$profile" $(option_for "$1") | awk '
                    /^BROKEN: / { what = substr($0, 9) }
                    /^  seed [0-9]+ profile/ && (!seed || $2 < seed) { seed = $2; told = what }
                    END { if (seed) print seed " " told }')
            if [ -n "$found" ]; then
                printf '%5d seeds  %-10s %-5s %s\n' $((tried + ${found%% *} - from + 1)) "$profile" "${found%% *}" "${found#* }"
                return 0
            fi
            tried=$((tried + chunk))
        done
        from=$((from + chunk))
    done
}

[ $# -gt 0 ] || set -- $(names)
survivors=0
for mutant; do
    names | grep -qx "$mutant" || { [ "$mutant" = none ] || { echo "no such mutant: $mutant" >&2; exit 2; }; }
    printf '%-26s ' "$mutant"
    begin=$SECONDS
    hunt "$mutant" | cut -c1-220 || true
    if [ "${PIPESTATUS[0]}" -ne 0 ]; then
        echo "NOT FOUND in $seeds_max seeds ($((SECONDS - begin)) s)"
        survivors=1
    fi
done
exit $survivors
