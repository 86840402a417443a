# shellcheck shell=sh
# Changes the administrator's password of members that all log in to each other, and get a new secret one at a time.
#
#   gets the secret --> accepts both --no peer refuses the new one--> logs in with it --a moment later--> accepts only that
#
# The volume holds:
#   secret    the secret's value
#   password  the one with which this member logs in
#   previous  the secret's earlier values, while a peer may still use one
#
# The including script defines `apply_passwords`, which gives the running server those files' contents.

# The peers notice within this time that they can log in with the new password too.
PREVIOUS_PASSWORD_SECONDS=10

SECRET_PASSWORD=$REDISCLI_AUTH
use_password() { [ ! -s password ] || IFS= read -r REDISCLI_AUTH <password; }

note_secret() (
    umask 077
    [ ! -s secret ] || [ "$(cat secret)" = "$SECRET_PASSWORD" ] || cat secret >>previous
    printf '%s\n' "$SECRET_PASSWORD" >secret.new
    mv secret.new secret
    [ -s password ] || cp secret password
)

# Prints the rules of an ACL user that accepts them all.
password_rules() {
    printf resetpass
    cat password secret previous 2>/dev/null | sort -u | while IFS= read -r accepted; do printf ' %s' "$(quoted ">$accepted")"; done
}

# Gives a database server these users, one on each line, and the password to replicate with.
apply_accounts() {
    { printf '%s\n' "$1" | sed 's/^/acl setuser /'; printf '%s\n' "config set masterauth $(quoted "$(cat password)")"; } | run_all
}

# The argument is a file whose lines begin with the peers' "HOST PORT". One that is down gets the secret before it starts again.
is_secret_refused() {
    while read -r host port _; do
        REDISCLI_AUTH=$(cat secret) timeout 2 "$CLI" ${TLS_CA:+--tls --cacert "$TLS_CA"} -h "$host" -p "$port" ping </dev/null 2>&1 &
    done <"$1" | grep -q 'AUTH failed'
}

keep_settling_password() {
    settled_seconds=0
    while sleep 1 && kill -0 $$ 2>/dev/null; do
        use_password
        IFS= read -r wanted <secret
        [ "$wanted" != "$REDISCLI_AUTH" ] || [ -e previous ] || continue
        settled_seconds=$((settled_seconds + 1))
        if [ "$wanted" != "$REDISCLI_AUTH" ]; then
            settled_seconds=0
            is_secret_refused "$1" || { cp secret password.new && mv password.new password; }
        elif [ $settled_seconds -ge $PREVIOUS_PASSWORD_SECONDS ]; then
            rm -f previous
        fi
        until (apply_passwords) 2>/dev/null || ! kill -0 $$ 2>/dev/null; do sleep 1; done
    done
}
