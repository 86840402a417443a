# shellcheck shell=sh
# Lets only the group's members replicate, and so acknowledge writes.
#
# Each has an account of its own on every member, with the administrator's password. One that has been replaced while it was unreachable
# loses it, so a failover need not wait for that one. `left` in the volume lists those that the file `members` still has.

MEMBER_PREFIX=holdfast.i

member_accounts() {
    touch left
    awk -v prefix="$MEMBER_PREFIX" 'FILENAME == "left" { left[$1]; next } NF && !($1 in left) { print prefix $1 }' left "$HOLDFAST_FILES/members"
}

# Records the member that `member_leave` is about. The argument is the port under which `members` lists it.
note_leaver() {
    awk -v host="$MEMBER_HOST" -v port="$1" '$2 == host && $3 == port { print $1 }' "$HOLDFAST_FILES/members" >>left
    sync left .
}
