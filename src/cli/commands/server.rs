//! `server`: parses the flags of the command. [`crate::server`] runs the server.

use std::path::PathBuf;

use crate::{
    cli::{Command, Flag, Invocation, Kind, Outcome, environment::Environment, token_helper::TokenHelper},
    client::Token,
    server::ServerArgs,
};

/// Definition of the `server` command.
pub const COMMANDS: &[Command] = &[Command {
    name: "server",
    synopsis: "Starts a server",
    about: "Starts a server with configuration files in HCL or JSON, as in Vault:\n\n    $ {program} \
                server -config=/etc/keystead/config.hcl\n\nFor development, start a temporary cluster of \
                three nodes that is initialized and unsealed:\n\n    $ {program} server -dev -dev-nodes=3",
    flags: &[
        Flag::new(
            "config",
            Kind::List,
            "Configuration file, or directory of .hcl and .json files; can be given more than once.",
        ),
        Flag::new("log-level", Kind::Text, "Log level: trace, debug, info, warn or error (VAULT_LOG_LEVEL)."),
        Flag::new("log-format", Kind::Text, "Log format: standard or json (VAULT_LOG_FORMAT)."),
        Flag::new(
            "dev",
            Kind::Bool,
            "Start a development server with temporary data, initialized and unsealed.",
        ),
        Flag::new("dev-nodes", Kind::Int, "Number of nodes of the development cluster; 1 by default."),
        Flag::new("dev-log-engine", Kind::Text, "Engine of the Raft log: sled or segments; sled by default."),
        Flag::new("dev-tls", Kind::Bool, "Use TLS with generated certificates."),
        Flag::new("dev-root-token-id", Kind::Text, "Initial root token (VAULT_DEV_ROOT_TOKEN_ID)."),
        Flag::new(
            "dev-listen-address",
            Kind::Text,
            "Address to listen on (VAULT_DEV_LISTEN_ADDRESS); 127.0.0.1:8200 by default.",
        ),
        Flag::new("dev-kes", Kind::Bool, "Also serve the KES API, and print the variables that MinIO needs."),
        Flag::new("dev-kes-listen-address", Kind::Text, "Address of the KES API; 127.0.0.1:7373 by default."),
        Flag::new("dev-no-store-token", Kind::Bool, "Do not store the root token in ~/.vault-token."),
    ],
    calls_api: false,
    run: Some(run),
    ..Command::DEFAULT
}];

/// Maximum number of nodes of a development cluster.
const MAX_DEV_NODES: i64 = 99;

fn run(invocation: &mut Invocation<'_, '_>) -> Outcome {
    let args = parse(invocation)?;
    Ok(crate::server::run(args))
}

fn parse(invocation: &mut Invocation<'_, '_>) -> Result<ServerArgs, i32> {
    invocation.expect_args(0)?;
    let (flags, environment) = (&invocation.flags, invocation.environment);
    let text = |flag: &str, variable: &str| {
        let text = flags.text(flag).or_else(|| environment.setting(variable));
        text.filter(|text| !text.is_empty()).map(str::to_owned)
    };
    let dev_nodes = flags.int("dev-nodes").unwrap_or(1);
    let dev_log_engine = match flags.text("dev-log-engine").map(str::parse).transpose() {
        Ok(engine) => engine.unwrap_or_default(),
        Err(error) => return Err(invocation.fail(&format!("-dev-log-engine: {error}"))),
    };
    let args = ServerArgs {
        config: flags.list("config").into_iter().map(PathBuf::from).collect(),
        // As in Vault, a flag such as `-dev-tls` implies `-dev`.
        dev: flags.bool("dev") || flags.bool("dev-tls") || flags.bool("dev-kes"),
        dev_nodes: u32::try_from(dev_nodes).unwrap_or(0),
        dev_log_engine,
        dev_tls: flags.bool("dev-tls"),
        dev_root_token_id: text("dev-root-token-id", "DEV_ROOT_TOKEN_ID"),
        dev_listen_address: text("dev-listen-address", "DEV_LISTEN_ADDRESS"),
        dev_kes: flags.bool("dev-kes"),
        dev_kes_listen_address: flags.text("dev-kes-listen-address").map(str::to_owned),
        dev_no_store_token: flags.bool("dev-no-store-token"),
        store_token,
        log_level: text("log-level", "LOG_LEVEL"),
        log_format: text("log-format", "LOG_FORMAT"),
    };
    if !(1..=MAX_DEV_NODES).contains(&dev_nodes) {
        return Err(
            invocation.fail(&format!("-dev-nodes must be between 1 and {MAX_DEV_NODES}, not {dev_nodes}"))
        );
    }
    if !args.dev && args.config.is_empty() {
        let program = invocation.program.command();
        return Err(invocation.fail(&format!(
            "Must specify at least one config path using -config, or try `{program} server -dev`"
        )));
    }
    Ok(args)
}

/// Stores the root token of a development server, as `login` would.
fn store_token(token: &Token) -> Result<(), String> {
    TokenHelper::from_environment(&Environment::from_process())?.map_or(Ok(()), |helper| helper.store(token))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{Program, Ui, invocation};

    fn parsed(environment: &Environment, args: &[&str]) -> Result<ServerArgs, String> {
        let args = args.iter().map(|arg| arg.to_string()).collect();
        let mut err = Vec::new();
        let outcome = {
            let mut ui = Ui::new(std::io::empty(), std::io::sink(), &mut err);
            invocation(&COMMANDS[0], Program::Keystead, args, environment, &mut ui)
                .map_err(|()| 1)
                .and_then(|mut invocation| parse(&mut invocation))
        };
        outcome.map_err(|code| {
            assert_eq!(code, 1);
            String::from_utf8(err).unwrap()
        })
    }

    #[test]
    fn flags_override_variables() {
        let environment =
            Environment::default().with("VAULT_DEV_ROOT_TOKEN_ID", "r").with("VAULT_LOG_LEVEL", "debug");
        let args =
            parsed(&environment, &["-dev", "-dev-nodes=3", "-log-level=warn", "-config=a", "-config", "b"]);
        let args = args.unwrap();
        assert!(args.dev && !args.dev_tls && !args.dev_no_store_token);
        assert_eq!((args.dev_nodes, args.config), (3, vec![PathBuf::from("a"), PathBuf::from("b")]));
        assert_eq!((args.dev_root_token_id.as_deref(), args.log_level.as_deref()), (Some("r"), Some("warn")));
    }

    #[test]
    fn server_needs_a_configuration_or_dev_mode() {
        let environment = Environment::default();
        let error = parsed(&environment, &[]).err().unwrap();
        assert!(error.starts_with("Must specify at least one config path using -config, or try"), "{error}");
        assert!(parsed(&environment, &["-dev", "-dev-nodes=0"]).is_err());
        assert!(parsed(&environment, &["-config=a", "b"]).err().unwrap().starts_with("Too many arguments"));
    }
}
