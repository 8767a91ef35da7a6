//! Confirmation by the user before a command deletes or replaces data.

use super::{Flag, Invocation, Kind, RequestMode};

/// Flag that skips the question of [`Invocation::confirm`].
pub const YES: Flag = Flag::new("yes", Kind::Bool, "Do not ask for confirmation.");

impl Invocation<'_, '_> {
    /// Prints what the command will do (`consequence`), and asks the user whether to continue.
    ///
    /// Does not ask with `-yes`, with `-non-interactive`, or without a terminal, because scripts
    /// written for Vault expect no question.
    ///
    /// # Errors
    /// The exit code of the command, if the user answers no.
    pub fn confirm(&mut self, consequence: &str) -> Result<(), i32> {
        let asks = self.ui.is_interactive() && self.request_mode == RequestMode::Send;
        if !asks || self.flags.bool("yes") || self.flags.bool("non-interactive") {
            return Ok(());
        }
        match self.ask_yes_or_no(&format!("{consequence}\nContinue? (yes/no): "))? {
            true => Ok(()),
            false => Err(self.fail("Nothing was changed.")),
        }
    }

    /// Asks a question until the user answers. Returns true for yes. The end of the input means no.
    ///
    /// # Errors
    /// The exit code of the command, if the input cannot be read.
    pub fn ask_yes_or_no(&mut self, question: &str) -> Result<bool, i32> {
        let mut question = question;
        loop {
            let answer = self.ui.ask(question);
            let answer = answer.map_err(|error| self.fail(&format!("Cannot read the answer: {error}")))?;
            match answer.trim().to_ascii_lowercase().as_str() {
                "yes" => return Ok(true),
                "no" | "n" => return Ok(false),
                _ if answer.is_empty() => return Ok(false),
                _ => question = "Please type \"yes\" or \"no\": ",
            }
        }
    }
}
