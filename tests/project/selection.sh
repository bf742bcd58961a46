#!/usr/bin/env bash
# Tests which parts a change selects, the time budget of .ci/run, and the steps that a release
# keeps. The scripts run in a temporary repository, with stubs for everything that takes time.
set -euo pipefail
cd "$(dirname "$0")/../.."
root=$PWD
# shellcheck source=scripts/testing/parts
. scripts/testing/parts
all="${gate[*]} ${slices[*]}"

failures=0
fail() { echo "tests/project/selection.sh: $1" >&2 && failures=$((failures + 1)); }
# expect WHAT WANTED FOUND
expect() { [[ $2 == "$3" ]] || fail "$1: wanted '$2', found '$3'"; }

# The rules, against this repository.

declare -A named
while IFS= read -rd '' path; do
    affected_by "$path"
    named[$affected]=$path
    [[ $path == *.md ]] || continue
    affected_by "$path#code"
    named[$affected]=$path#code
done < <(git ls-files -z)
for names in "${!named[@]}"; do
    for name in $names; do
        [[ ${about[$name]:-} ]] || fail "the rule for ${named[$names]} names $name, which is no part"
    done
done
for name in "${!slice_minutes[@]}"; do
    [[ -v filter[$name] ]] || fail "slice_minutes names $name, which is no slice"
done

# reads READER PATH PART...: each file at PATH has to select these parts.
readings=0
reads() {
    local file name selected
    while IFS= read -r file; do
        # Whoever names a folder does not read its README.
        [[ $file != *.md || $file == "$2" ]] || continue
        affected_by "$file" && selected=$affected
        if [[ $file == *.md ]]; then affected_by "$file#code" && selected+=" $affected"; fi
        readings=$((readings + 1))
        for name in "${@:3}"; do
            [[ " $selected " == *" $name "* ]] ||
                { fail "$1 reads $file: add $name to its rule in scripts/testing/parts" && return; }
        done
    done < <(git ls-files -- "$2")
}
folders='(docs|deploy|examples|benches|scripts|src|tests)'
while IFS=: read -r source path; do
    path=${path#*\"} path=${path#/}
    [[ $path != .* ]] || path=$(realpath -m --relative-to=. "${source%/*}/$path")
    IFS=/ read -r top group suite _ <<<"${source%.rs}"
    owners=''
    if [[ $top == examples ]]; then
        owners=examples
    elif [[ $top != tests ]]; then
        owners=$all
    elif [[ $group == kit ]]; then
        owners=$in_rust
    else
        ! grep -q Slow "$source" || owners=guards
        for name in "${slices[@]}"; do
            [[ ${filter[$name]} != *"$group::$suite::"* ]] || owners+=" $name"
        done
        # The slices `manual` and `tools` have the whole of their suites in tests/project.
        [[ $group != project ]] || owners=${owners#guards}
    fi
    # shellcheck disable=SC2086
    reads "$source" "$path" $owners
done < <(
    git grep -oE "include_(str|bytes)!\(\"\.\./[^\"]+" -- 'tests/*.rs' 'src/*.rs' 'engines/*.rs'
    git grep -oE "(join\(|DIR\"\), )\"/?(deploy|$folders/[^\"{]*)" -- 'tests/*.rs'
    git grep -oE '"\.\./\.\./[^"]+' -- 'examples/*.go'
)
((readings > 100)) || fail "only $readings files are read by tests: has the search broken?"
for name in "${slices[@]}"; do
    while read -r path; do reads "check_$name" "$path" "$name"; done < <(
        sed -n "/^check_$name() {/,/^}/p" scripts/testing/checks |
            grep -oE "\b$folders/[a-zA-Z0-9_./-]+" | sort -u
    )
done

# scripts/test --since.

temporary=$(mktemp -d)
trap 'rm -rf "$temporary"' EXIT
cd "$temporary"
unset "${!GIT_@}" CI_LAST_START TEST_RUN
export GIT_CONFIG_GLOBAL=/dev/null GIT_CONFIG_NOSYSTEM=1 PATH=$PWD/bin:$PATH RELEASE_OFFLINE=1
git init --quiet && git config user.name a && git config user.email a@example.com
write() { mkdir -p "$(dirname "$1")" && printf '%s\n' "${@:2}" >>"$1"; }
commit() { git add --all && git commit --quiet --allow-empty --message change; }
(cd "$root" && cp --parents .ci/run scripts/{test,release} \
    scripts/testing/{parts,checks,environment,slices} "$temporary")
write .gitignore /target
write Cargo.toml '[workspace.package]' 'version = "0.1.0"'
write CHANGELOG.md '## Unreleased'
write deploy/helm/quorate/Chart.yaml 'image: quorate:0.1.0'
write docs/formats.md '| 2 | unreleased |'
write pages/backup.md '## Restoring' '<!-- tested -->' '```sh' 'restore' '```'
write src/a.rs 'fn a() {}'
write tests/kit/manual.rs 'include_str!("../../pages/backup.md")'
write tests/faults/space/mod.rs 'use crate::features::proxy::Proxy;'
write tests/compatibility/released/data/0.1.0/redb.txt ''
commit && git tag v0.1.0

since() { scripts/test --since "$@"; }
# selects WANTED COMMAND...
selects() {
    "${@:2}"
    expect "${*:2}" "$1" "$(since v0.1.0 --list 2>/dev/null | xargs)"
    git reset --quiet --hard v0.1.0 && git clean --quiet --force -d
}
committed() { "$@" && commit; }
in_order() { for name in $all; do [[ " $* " != *" $name "* ]] || echo "$name"; done | xargs; }
selects '' true
selects "$all" write 'unknown/a "b" ü' new
selects "$all" write src/a.rs edited
selects "$all" rm src/a.rs
selects "$all" committed git mv src/a.rs pages/a.md
selects 'quick manual' committed write pages/backup.md 'A sentence.'
selects 'quick manual' write pages/other.md '## Title'
selects "$(in_order quick "$in_rust")" sed -i s/^restore/erase/ pages/backup.md
selects "$(in_order quick "$in_rust")" rm pages/backup.md
selects 'quick lint guards space' write tests/faults/space/mod.rs edited
selects "$(in_order quick lint "$in_rust")" write tests/features/proxy/mod.rs shared
for arguments in '' nothing --list 'HEAD quick'; do
    status=0
    # shellcheck disable=SC2086
    since $arguments &>/dev/null || status=$?
    expect "the status of --since $arguments" 2 $status
done
write src/console/web/a.ts new
expect 'the reason' 'page        for src/console/web/a.ts' \
    "$(since HEAD --list 2>&1 >/dev/null | tail -1)"
expect 'the jobs of a change' '["page"]' "$(scripts/testing/slices HEAD 2>/dev/null)"
for base in '' 0000000000000000000000000000000000000000; do
    expect "the jobs since '$base'" "${slices[*]}" \
        "$(scripts/testing/slices "$base" 2>/dev/null | tr -s '[],"' ' ' | xargs)"
done

# .ci/run, with a clock that only its steps move. The gate ends after $1 minutes, and each slice
# takes all of its own.
ci() {
    # shellcheck disable=SC2016
    GATE=$1 bash -c 'cargo() { :; }; scripts/install-tools() { :; }
        scripts/test() {
            case ${2:-quick} in
                quick | lint) ;;
                guards) SECONDS=$((GATE * 60)) ;;
                *) SECONDS=$((SECONDS + ${slice_minutes[$2]:-10} * 60)) && echo "ran $2" ;;
            esac
        }
        . "$0"' .ci/run
}
reached=''
for _ in "${slices[@]}"; do
    commit
    printed=$(ci 28)
    reached+=" $(sed -n 's/^ran //p' <<<"$printed" | xargs)"
    [[ $printed =~ \ 3[0-9]:[0-9]+\ \ in\ all ]] || fail "CI does not end by minute 40: $printed"
done
expect 'the slices that rotation reaches' "${slices[*]}" "$(in_order "$reached")"
expect 'the slices after a gate of 34 minutes' 1 "$(ci 34 | grep -c '^ran ')"
expect 'the slices after a gate of 40 minutes' 0 "$(ci 40 | grep -c '^ran ')"

# scripts/release.

rm -r scripts/test tests/faults
for stub in bin/cargo scripts/{test,test-machines,testing/summary,package,check-image} \
    scripts/install-{packages,cargo-deny}; do
    mkdir -p "${stub%/*}"
    cat >"$stub" <<'STUB'
#!/bin/sh
case "${0##*/} $*" in
    test\ *) shift && echo "tested: $*" && [ "$*" != "${FAILING:-}" ] ;;
    summary*) echo 'Tests: 1 passed' ;;
    *released::record::*) echo $$ >tests/compatibility/released/data/0.2.0 ;;
    package*)
        name=quorate-0.2.0-linux-$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
        mkdir -p target/packages/$name && cd target/packages
        echo "echo Git SHA: $(git rev-parse --short=12 HEAD)" >$name/quorate
        chmod +x $name/quorate && tar -czf $name.tar.gz $name
        ;;
esac
STUB
    chmod +x "$stub"
done
# Commits, and prints the steps that a release then runs, with the parts of the gate after `gate`.
release() {
    git tag --delete v0.2.0 &>/dev/null || true
    commit
    { scripts/release 0.2.0 2>&1 || echo 'tested: FAILED'; } |
        sed -nE 's/^== release 0.2.0: ([a-z-]+)$/\1/p; s/^tested: (quick|lint|guards|FAILED)/\1/p' |
        xargs
}
packages='own-package packages packaged image nodes hosts tag'
whole="commit advisories gate ${slices[*]} upgrade $packages"
expect 'the first release' "$whole" "$(release)"
write CHANGELOG.md 'A sentence.' && write pages/backup.md 'A sentence.'
expect 'a release after prose' "advisories gate quick manual $packages" "$(release)"
chmod +x src/console/web/a.ts
expect 'a failing slice' 'advisories gate quick page FAILED' "$(FAILING=page release)"
expect 'a release after that' "advisories gate page $packages" "$(release)"
sed -i s/^restore/erase/ pages/backup.md
expect 'a release after a tested command' \
    "commit advisories gate ${in_rust#guards } upgrade $packages" "$(release)"
git mv src/a.rs src/b.rs
expect 'a release after a renamed source' "$whole" "$(release)"
write pages/backup.md 'A sentence.' && commit
expect 'a tagged version' 'scripts/release: v0.2.0 is released: choose the next version' \
    "$(scripts/release 0.2.0 2>&1)"

((failures == 0))
echo 'tests/project/selection.sh has passed.'
