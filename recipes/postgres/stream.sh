# shellcheck shell=sh
# What a `load` hook with `stream` needs of the agent: the end of its backup, and archived files on request.

# Call it after reading HOLDFAST_BACKUP_FILE to its end. A pipe also ends if the agent dies.
check_complete() { [ -f "$HOLDFAST_BACKUP_FILE" ] || fail "the backup's transfer was interrupted"; }

# Keeps the hook's output, on which the agent reads requests, as file descriptor 4.
open_archive() {
    exec 4>&1
    rm -rf requested
    mkdir requested
}

# An agent that does not stream has downloaded all files, and written no index.
archived_names() { cat "$HOLDFAST_ARCHIVE/.index" 2>/dev/null || ls "$HOLDFAST_ARCHIVE"; }

request_archived() {
    [ -e "$HOLDFAST_ARCHIVE/$1" ] || [ -e "requested/$1" ] || { : >"requested/$1" && echo "fetch=$1" >&4; }
}

# Prints the path of an archived file, once it is there.
archived() {
    request_archived "$1"
    until [ -e "$HOLDFAST_ARCHIVE/$1" ]; do sleep 0.01; done
    echo "$HOLDFAST_ARCHIVE/$1"
}

release_archived() { [ ! -e "requested/$1" ] || rm "$HOLDFAST_ARCHIVE/$1" "requested/$1"; }
