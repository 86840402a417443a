//! Replaces `eprint!` and `eprintln!` throughout this crate. The standard macros panic if stderr is closed or
//! full, and block if it is stalled. These write through [`logsink`].

macro_rules! eprint {
    ($($arguments:tt)*) => {
        logsink::write(format!($($arguments)*).as_bytes())
    };
}

macro_rules! eprintln {
    ($($arguments:tt)*) => {
        eprint!("{}\n", format_args!($($arguments)*))
    };
}
