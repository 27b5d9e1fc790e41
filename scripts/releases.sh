#!/usr/bin/env bash
# Prints the releases that this commit must stay compatible with, oldest first. Every change is checked against the last
# one, and "make soak" checks the others.
set -euo pipefail
cd "$(dirname "$0")/.."

# These have no tags.
printf '%s\n' e52adee288 515930f15a 4992cb1f42 891295216a 11ec3462ba 7395ffa00e 6379f573ef 058b865b2b f2c4f93722

# A fix for an old release need not have the API of later ones, so only this commit's ancestors count.
git -c 'safe.directory=*' -c versionsort.suffix=- tag --list 'v*' --merged HEAD --no-contains HEAD --sort=version:refname
