//! Frees a script from its fixed port, so that an old and a new instance fit on one host during an update.

/// The text before a number that shows it to be the port on which the program listens.
const LISTEN_PREFIXES: [&str; 4] = ["--port ", "--port=", "http.server ", "0.0.0.0:"];

/// Replaces `port` by the variable that holds the allocated port. Returns `None` unless the script has the number
/// exactly once, as a whole argument that sets the listening port.
pub fn with_allocated_port(script: &str, port: &str) -> Option<String> {
    let (before, after) = script.split_once(port)?;
    let is_listener = LISTEN_PREFIXES.iter().any(|prefix| before.ends_with(prefix));
    let is_whole = after.chars().next().is_none_or(char::is_whitespace);
    (is_listener && is_whole && !after.contains(port)).then(|| format!("{before}${{PORT_HTTP}}{after}"))
}
