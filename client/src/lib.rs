//! A client of the HTTP API of Keystead.
