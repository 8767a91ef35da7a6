//! Confirmation by the user before a command deletes or replaces data.

use super::{Error, Invocation, Outcome, RequestMode};

/// Help text of `-yes`.
pub const YES: &str = "Do not ask for confirmation.";

impl Invocation<'_, '_> {
    /// Prints what the command will do (`consequence`), and asks the user whether to continue.
    ///
    /// Does not ask with `-yes`, with `-non-interactive`, or without a terminal, because scripts
    /// written for Vault expect no question.
    ///
    /// # Errors
    /// If the user answers no.
    pub fn confirm(&mut self, yes: bool, consequence: &str) -> Outcome {
        let asks = self.ui.is_interactive() && self.request_mode == RequestMode::Send;
        if !asks || yes || self.http.non_interactive {
            return Ok(());
        }
        match self.ask_yes_or_no(&format!("{consequence}\nContinue? (yes/no): "))? {
            true => Ok(()),
            false => Err(Error::new("Nothing was changed.")),
        }
    }

    /// Asks a question until the user answers. Returns true for yes. The end of the input means no.
    ///
    /// # Errors
    /// If the input cannot be read.
    pub fn ask_yes_or_no(&mut self, question: &str) -> Outcome<bool> {
        let mut question = question;
        loop {
            let answer = self.ui.ask(question).map_err(|error| format!("Cannot read the answer: {error}"))?;
            match answer.trim().to_ascii_lowercase().as_str() {
                "yes" => return Ok(true),
                "no" | "n" => return Ok(false),
                _ if answer.is_empty() => return Ok(false),
                _ => question = "Please type \"yes\" or \"no\": ",
            }
        }
    }
}
