//! `unwrap`.

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::logical::{print_list, print_or_field};
use crate::{
    cli::{Command, FIELD, Invocation, Outcome},
    client::Token,
};

/// Definition of the `unwrap` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "unwrap",
    synopsis: "Unwraps a wrapped response",
    arguments: "[options] [TOKEN]",
    about: "Returns the response behind a wrapping token and prints it like the original command. This \
                works only once. Without TOKEN, the current token is the wrapping token.",
    flags: &[FIELD],
    run: Some(run),
    ..Command::DEFAULT
}];

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    if invocation.args.len() > 1 {
        let got = invocation.args.len();
        return Err(invocation.fail(&format!("Too many arguments (expected 0-1, got {got})")));
    }
    let wrapping = invocation.args.first_mut().map(std::mem::take).map(Zeroizing::new);
    let wrapping =
        wrapping.map(|token| Zeroizing::new(token.trim().to_owned())).filter(|token| !token.is_empty());
    let mut session = invocation.session()?;
    // Do not wrap the response again.
    session.disable_wrapping();
    let mut body = None;
    if let Some(wrapping) = wrapping {
        match session.token() {
            Some(own) if own.expose() != wrapping.as_str() => {
                body = Some(json!({"token": wrapping.as_str()}))
            }
            Some(_) => {}
            // Without another token, authenticate with the wrapping token.
            None => session.replace_token(Token::new(wrapping.as_str())),
        }
    }
    let response = session.send("PUT", "sys/wrapping/unwrap", body.as_ref());
    if let Some(Value::String(token)) = body.as_mut().and_then(|body| body.get_mut("token")).map(Value::take)
    {
        drop(Zeroizing::new(token));
    }
    let response = response.map_err(|error| invocation.report_api_error("Error unwrapping", &error))?;
    let Some(secret) = response else {
        invocation.ui.error("Could not find wrapped response");
        return Err(2);
    };
    if secret.keys().is_some() && !invocation.flags.has("field") {
        return Ok(print_list(invocation, Some(secret), ""));
    }
    Ok(print_or_field(invocation, secret))
}
