//! Input and output of commands.

use std::io::{self, BufRead, IsTerminal, Write};

use zeroize::Zeroizing;

use super::{environment::Environment, prompt};

/// The input and output streams of a command: results, errors and warnings, and user input.
///
/// Write errors do not stop a command. [`Ui::finish`] reports them, except a closed pipe (`|
/// head`).
pub struct Ui<'a> {
    out: Box<dyn Write + 'a>,
    err: Box<dyn Write + 'a>,
    input: Box<dyn BufRead + 'a>,
    out_is_terminal: bool,
    err_is_terminal: bool,
    color: bool,
    input_is_process: bool,
    input_is_terminal: bool,
    failure: Option<io::Error>,
}

const PLAIN: &str = "\x1b[0m";
const RED: &str = "\x1b[91m";
const YELLOW: &str = "\x1b[93m";

impl Ui<'static> {
    /// Creates the input and output from the standard streams of this process.
    pub fn from_process(environment: &Environment) -> Ui<'static> {
        let out_is_terminal = io::stdout().is_terminal();
        let color = out_is_terminal && environment.setting("CLI_NO_COLOR").is_none();
        Ui {
            out: Box::new(io::stdout()),
            err: Box::new(io::stderr()),
            input: Box::new(io::BufReader::new(io::stdin())),
            out_is_terminal,
            err_is_terminal: io::stderr().is_terminal(),
            color,
            input_is_process: true,
            input_is_terminal: io::stdin().is_terminal(),
            failure: None,
        }
    }
}

impl<'a> Ui<'a> {
    /// Creates the input and output from other streams, which are not terminals. For tests.
    #[cfg(test)]
    pub fn new(input: impl BufRead + 'a, out: impl Write + 'a, err: impl Write + 'a) -> Ui<'a> {
        Ui {
            out: Box::new(out),
            err: Box::new(err),
            input: Box::new(input),
            out_is_terminal: false,
            err_is_terminal: false,
            color: false,
            input_is_process: false,
            input_is_terminal: false,
            failure: None,
        }
    }

    /// Treats the input as a terminal. For tests.
    #[cfg(test)]
    pub fn on_terminal(mut self) -> Ui<'a> {
        self.input_is_terminal = true;
        self
    }

    /// Whether stdin is a terminal, so that a user can answer questions.
    pub fn is_interactive(&self) -> bool {
        self.input_is_terminal
    }

    /// Whether stdout is a terminal.
    pub fn prints_to_terminal(&self) -> bool {
        self.out_is_terminal
    }

    /// Whether writing to stdout has failed, for example because the reader of a pipe has ended.
    pub fn output_has_failed(&self) -> bool {
        self.failure.is_some()
    }

    /// Prints a result and a newline.
    pub fn output(&mut self, text: &str) {
        let text = self.colored(PLAIN, text);
        self.write_out(&format!("{text}\n"));
    }

    /// Prints a result without color, and without a newline unless the output is a terminal.
    pub fn output_raw(&mut self, text: &str) {
        let newline = if self.out_is_terminal { "\n" } else { "" };
        self.write_out(&format!("{text}{newline}"));
    }

    /// Prints bytes without changes.
    pub fn output_bytes(&mut self, bytes: &[u8]) {
        let written = self.out.write_all(bytes).and_then(|()| self.out.flush());
        self.record_failure(written);
    }

    /// Prints an error and a newline to stderr.
    pub fn error(&mut self, text: &str) {
        let text = self.colored(RED, text);
        self.write_err(&format!("{text}\n"));
    }

    /// Prints a warning and a newline to stderr.
    pub fn warn(&mut self, text: &str) {
        let text = self.colored(YELLOW, text);
        self.write_err(&format!("{text}\n"));
    }

    /// Prints the warnings in an API response, with the text of Vault.
    pub fn server_warnings(&mut self, warnings: &[String]) {
        if !warnings.is_empty() {
            self.warn("WARNING! The following warnings were returned from Vault:\n");
        }
        for warning in warnings {
            self.warn(&wrap(&format!("* {warning}"), 2));
            self.warn("");
        }
    }

    /// Prints a text and a newline to stderr, without the color of errors.
    pub fn error_plain(&mut self, text: &str) {
        self.write_err(&format!("{text}\n"));
    }

    /// Shows `text` in place of the previous progress message, if stderr is a terminal.
    pub fn progress(&mut self, text: &str) {
        if self.err_is_terminal {
            self.write_err(&format!("\r\x1b[K{text}"));
        }
    }

    /// Reads stdin to its end.
    ///
    /// # Errors
    /// If the stream cannot be read.
    pub fn read_input(&mut self) -> io::Result<Zeroizing<Vec<u8>>> {
        let mut bytes = Zeroizing::new(Vec::new());
        self.input.read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    /// Asks the user a question, and reads one line.
    /// The question goes to stdout, or to stderr if only that is a terminal.
    ///
    /// # Errors
    /// If the stream cannot be read.
    pub fn ask(&mut self, question: &str) -> io::Result<String> {
        let on_err = self.err_is_terminal && !self.out_is_terminal;
        let write = if on_err { Self::write_err } else { Self::write_out };
        write(self, question);
        let mut answer = String::new();
        self.input.read_line(&mut answer)?;
        if !answer.ends_with('\n') {
            write(self, "\n");
        }
        Ok(answer)
    }

    /// Asks for a secret without echo. The question goes to stdout if `on_output`, else to stderr.
    ///
    /// # Errors
    /// If stdin is not a terminal, or the user interrupts the prompt.
    pub fn ask_hidden(&mut self, question: &str, on_output: bool) -> io::Result<Zeroizing<String>> {
        let write = if on_output { Self::write_out } else { Self::write_err };
        let answer = match self.input_is_process {
            true => prompt::read_hidden(|| write(self, question)),
            false => {
                write(self, question);
                Err(prompt::no_terminal())
            }
        };
        write(self, "\n");
        answer
    }

    /// Flushes the output. Returns the exit code: `code`, or 1 if writing the output failed.
    /// A pipe that its reader has closed is not a failure.
    pub fn finish(&mut self, code: i32) -> i32 {
        let flushed = self.out.flush();
        self.record_failure(flushed);
        match self.failure.take() {
            Some(error) if code == 0 && error.kind() != io::ErrorKind::BrokenPipe => {
                self.write_err(&format!("Error writing the output: {error}\n"));
                1
            }
            _ => code,
        }
    }

    fn colored(&self, color: &str, text: &str) -> String {
        if self.color { format!("{color}{text}{PLAIN}") } else { text.to_owned() }
    }

    fn write_out(&mut self, text: &str) {
        self.output_bytes(text.as_bytes());
    }

    fn write_err(&mut self, text: &str) {
        // An error while printing an error cannot be reported.
        let _ = self.err.write_all(text.as_bytes()).and_then(|()| self.err.flush());
    }

    fn record_failure(&mut self, written: io::Result<()>) {
        if let Err(error) = written {
            self.failure.get_or_insert(error);
        }
    }
}

/// Wraps each paragraph of a text at 78 characters, and indents the lines by `indent` spaces.
pub fn wrap(text: &str, indent: usize) -> String {
    const WIDTH: usize = 78;
    let margin = " ".repeat(indent);
    let mut lines = Vec::new();
    for paragraph in text.split('\n') {
        let mut line = margin.clone();
        for word in paragraph.split(' ') {
            let has_words = line.len() > indent;
            if has_words && line.chars().count() + 1 + word.chars().count() > WIDTH {
                lines.push(std::mem::replace(&mut line, format!("{margin}{word}")));
            } else {
                if has_words {
                    line.push(' ');
                }
                line.push_str(word);
            }
        }
        lines.push(line);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Failing(io::ErrorKind);

    impl Write for Failing {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            Err(io::Error::from(self.0))
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn full_disk_fails_a_command_but_closed_pipe_does_not() {
        let mut ui = Ui::new(io::empty(), Failing(io::ErrorKind::BrokenPipe), io::sink());
        ui.output("x");
        assert_eq!(ui.finish(0), 0);
        let mut ui = Ui::new(io::empty(), Failing(io::ErrorKind::StorageFull), io::sink());
        ui.output("x");
        assert_eq!(ui.finish(0), 1);
    }

    #[test]
    fn long_lines_are_wrapped_between_words() {
        let wrapped = wrap(&"word ".repeat(20), 2);
        assert!(wrapped.lines().count() == 2 && wrapped.lines().all(|line| line.starts_with("  word")));
        assert!(wrapped.lines().all(|line| line.trim_end().len() <= 78));
    }
}
