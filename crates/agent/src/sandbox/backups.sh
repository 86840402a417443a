#!/bin/sh
# Connects a backup in a sandbox to the agent. Usage: backups.sh FUNCTION PIPE [ARGUMENT...]
set -u
pipe=$2

# Runs a command that writes to the pipe. That data goes to standard output, and the command's own output to standard error.
dump() {
    rm -f "$pipe" && mkfifo -m 600 "$pipe" || exit
    # shellcheck disable=SC2094 # The first keeps the pipe open until the command has ended.
    exec 3<>"$pipe" 4<"$pipe"
    cat <&4 3>&- &
    "$@" >&2 3>&- 4<&-
    status=$?
    exec 3>&-
    wait $! && [ -p "$pipe" ] && exit "$status"
}

# Runs a command that reads from the pipe. The agent can only write files, so it numbers the pieces in a directory.
load() {
    rm -f "$pipe" && mkfifo -m 600 "$pipe" || exit
    feed >"$pipe" 2>/dev/null &
    "$@"
    status=$?
    kill $! 2>/dev/null
    exit "$status"
}

# A regular file in place of the pipe tells the command that the stream is complete.
feed() {
    number=0
    until [ -e "$pipe.d/end" ] && [ ! -e "$pipe.d/$number" ]; do
        if [ -e "$pipe.d/$number" ]; then
            cat "$pipe.d/$number" && rm "$pipe.d/$number" || return
            number=$((number + 1))
        else
            sleep 0.1
        fi
    done
    : >"$pipe.d/complete" && mv -f "$pipe.d/complete" "$pipe"
}

# Waits until the piece with this number has been read.
await_piece() { while [ -e "$pipe.d/$1" ]; do sleep 0.1; done; }

# The argument is the directory that has `data`. GNU tar exits with 1 if a file has changed while it was read.
dump_volume() {
    # Only GNU tar reads that variable.
    TAR_OPTIONS='--sparse --sort=name' tar -C "$1" -cf - data
    status=$?
    [ "$status" = 0 ] || { [ "$status" = 1 ] && tar --version | grep -q GNU; }
}

# The arguments are that directory, and a name for this restore.
load_volume() { [ "$(cat "$1/restored" 2>/dev/null)" = "$2" ] || load unpack "$@"; }

unpack() {
    find "$1/data" -mindepth 1 -delete 2>/dev/null
    { tar -C "$1" -xof - data && cat >/dev/null; } <"$pipe" && [ -f "$pipe" ] && sync && echo "$2" >"$1/restored"
}

function=$1
shift 2
"$function" "$@"
