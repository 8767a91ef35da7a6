//! Keys of clients: their model, algorithms and formats.
