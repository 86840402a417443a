# shellcheck shell=sh
# Keeps a declared user's previous password for a while, because its clients get the new one only after the database.
#
# For each user, `user_passwords` in the volume holds NAME.current, and during a rotation NAME.previous. The including script
# defines `apply_users`, which gives the running server each user's password and its `previous_password`.

PREVIOUS_PASSWORD_MINUTES=15

note_user_passwords() (
    umask 077
    mkdir -p user_passwords
    cd user_passwords || exit
    for file in *.current *.previous; do
        printf '%s\n' "$PARAMETER_USERS" | cut -d ' ' -f 1 | grep -qxF -- "${file%.*}" || rm -f "./$file"
    done
    printf '%s\n' "$PARAMETER_USERS" | while read -r name variable; do
        [ -n "$name" ] || continue
        current=$(cat "./$name.current" 2>/dev/null) || current=
        wanted=$(printenv "$variable")
        [ "$current" != "$wanted" ] || continue
        [ -z "$current" ] || printf %s "$current" >"./$name.previous"
        printf %s "$wanted" >"./$name.current"
    done
)

# Prints nothing if the user has none, or if it has expired.
previous_password() {
    [ ! -e "user_passwords/$1.previous" ] || find "user_passwords/$1.previous" ! -mmin +$PREVIOUS_PASSWORD_MINUTES -exec cat {} +
}

expired_passwords() { find user_passwords -name '*.previous' -mmin +$PREVIOUS_PASSWORD_MINUTES 2>/dev/null; }

keep_expiring_passwords() {
    while sleep 10 && kill -0 $$ 2>/dev/null; do
        # A new shell reads the current secrets.
        [ -z "$(expired_passwords)" ] || sh "$HOLDFAST_FILES/run.sh" expire_passwords || true
    done
}

expire_passwords() {
    expired=$(expired_passwords)
    apply_users
    for file in $expired; do find "$file" -mmin +$PREVIOUS_PASSWORD_MINUTES -exec rm {} +; done
}

# An application may get such a secret unchanged, while a person types it without the line break. So the server accepts both.
ends_in_line_break() { [ -z "$(printenv "$1" | tail -n 1)" ]; }
