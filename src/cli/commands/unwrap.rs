//! `unwrap`.

use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::logical::{print_list, print_or_field};
use crate::{
    cli::{Command, Context, Error, FieldFlags, Invocation, Outcome, WithFlags},
    client::Token,
};

/// Definition of the `unwrap` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "unwrap",
    synopsis: "Unwraps a wrapped response",
    arguments: "[options] [TOKEN]",
    about: "Returns the response behind a wrapping token and prints it like the original command. This \
                works only once. Without TOKEN, the current token is the wrapping token.",
    run: Some(&WithFlags(run)),
    ..Command::DEFAULT
}];

fn run(invocation: &mut Invocation<'_, '_>, flags: &FieldFlags) -> Outcome {
    if invocation.args.len() > 1 {
        let got = invocation.args.len();
        return Err(Error::new(format!("Too many arguments (expected 0-1, got {got})")));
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
    let response = response.context("Error unwrapping")?;
    let Some(secret) = response else {
        return Err(Error::new("Could not find wrapped response").with_code(2));
    };
    if secret.keys().is_some() && flags.field.is_none() {
        return print_list(invocation, Some(secret), "");
    }
    print_or_field(invocation, secret, flags.field.as_deref())
}
