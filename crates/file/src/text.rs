//! Reads text as editors and shells save it: UTF-8, or UTF-16 with a byte order mark.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::Path;

/// Maximum size of a file that a user writes, in bytes: a service file, a recipe's file, a policy, a role, a
/// configuration, contexts, a token, a keyring or a PEM file.
pub const FILE_BYTES: usize = 2 * 1024 * 1024;

/// Reads a text file of at most [`FILE_BYTES`]. Drops a byte order mark, and keeps line endings as they are.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    read_from(File::open(path)?)
}

/// Like [`read`], for a stream such as standard input. An endless one is refused at the limit.
pub fn read_from(input: impl Read) -> io::Result<String> {
    let mut bytes = Vec::new();
    if input.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes)? > FILE_BYTES {
        let message = format!("it is larger than {} MiB", FILE_BYTES >> 20);
        return Err(io::Error::new(ErrorKind::FileTooLarge, message));
    }
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(&bytes);
    // YAML would take a NUL for the end of the file.
    if is_malformed || text.contains('\0') {
        let valid = text.split([char::REPLACEMENT_CHARACTER, '\0']).next();
        let line = valid.unwrap_or_default().split('\n').count();
        let message = format!(
            "line {line} is not valid {} text; save the file as UTF-8",
            encoding.name()
        );
        return Err(io::Error::new(ErrorKind::InvalidData, message));
    }
    Ok(text.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_what_editors_write() {
        for bytes in [
            &b"a\xc3\xbc\r\n"[..],
            b"\xef\xbb\xbfa\xc3\xbc\r\n",
            b"\xff\xfea\0\xfc\0\r\0\n\0",
            b"\xfe\xff\0a\0\xfc\0\r\0\n",
        ] {
            assert_eq!(read_from(bytes).unwrap(), "aü\r\n");
        }
    }

    #[test]
    fn malformed_text_is_refused_with_its_line() {
        for (bytes, expected) in [
            (&b"a\n\xfc"[..], "line 2 is not valid UTF-8"),
            (b"a\0\n\0", "line 1 is not valid UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2 is not valid UTF-16LE"),
            (b"\xfe\xff\xd8\x3d\0a", "line 1 is not valid UTF-16BE"),
        ] {
            let error = read_from(bytes).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn size_is_limited() {
        let largest = io::repeat(b'a').take(FILE_BYTES as u64);
        assert_eq!(read_from(largest).unwrap().len(), FILE_BYTES);
        let error = read_from(io::repeat(b'a')).unwrap_err();
        assert_eq!(error.to_string(), "it is larger than 2 MiB");
    }
}
