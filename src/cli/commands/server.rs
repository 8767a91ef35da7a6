//! `server`: parses the flags of the command. [`crate::server`] runs the server.

use std::path::PathBuf;

use crate::{
    cli::{
        Command, Error, Invocation, Outcome, WithFlags, environment::Environment, exit, flags,
        token_helper::TokenHelper,
    },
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
    calls_api: false,
    run: Some(&WithFlags(run)),
    ..Command::DEFAULT
}];

/// Maximum number of nodes of a development cluster.
const MAX_DEV_NODES: i64 = 99;

flags! {
    /// Flags that name the data directory of a server.
    pub struct StorageFlags {
        config: Vec<PathBuf> =>
            "Configuration file of the server, or directory of .hcl and .json files; can be given more than \
             once.",
        data_dir: Option<PathBuf> => "Data directory of the server, if there is no configuration file.",
    }
}

flags! {
    struct ServerFlags {
        config: Vec<PathBuf> =>
            "Configuration file, or directory of .hcl and .json files; can be given more than once.",
        log_level: Option<String> => "Log level: trace, debug, info, warn or error (VAULT_LOG_LEVEL).",
        log_format: Option<String> => "Log format: standard or json (VAULT_LOG_FORMAT).",
        dev: bool => "Start a development server with temporary data, initialized and unsealed.",
        dev_nodes: i64 = 1 => "Number of nodes of the development cluster; 1 by default.",
        dev_log_engine: Option<String> => "Engine of the Raft log: sled or segments; sled by default.",
        dev_tls: bool => "Use TLS with generated certificates.",
        dev_root_token_id: Option<String> => "Initial root token (VAULT_DEV_ROOT_TOKEN_ID).",
        dev_listen_address: Option<String> =>
            "Address to listen on (VAULT_DEV_LISTEN_ADDRESS); 127.0.0.1:8200 by default.",
        dev_kes: bool => "Also serve the KES API, and print the variables that MinIO needs.",
        dev_kes_listen_address: Option<String> => "Address of the KES API; 127.0.0.1:7373 by default.",
        dev_no_store_token: bool => "Do not store the root token in ~/.vault-token.",
    }
}

fn run(invocation: &mut Invocation<'_, '_>, flags: &ServerFlags) -> Outcome {
    let args = parse(invocation, flags)?;
    exit(crate::server::run(args))
}

fn parse(invocation: &mut Invocation<'_, '_>, flags: &ServerFlags) -> Outcome<ServerArgs> {
    invocation.expect_args(0)?;
    let text = |flag: &Option<String>, variable: &str| {
        let text = flag.as_deref().or_else(|| invocation.environment.setting(variable));
        text.filter(|text| !text.is_empty()).map(str::to_owned)
    };
    let dev_nodes = flags.dev_nodes;
    let dev_log_engine = match flags.dev_log_engine.as_deref().map(str::parse).transpose() {
        Ok(engine) => engine.unwrap_or_default(),
        Err(error) => return Err(Error::new(format!("-dev-log-engine: {error}"))),
    };
    let args = ServerArgs {
        config: flags.config.clone(),
        // As in Vault, a flag such as `-dev-tls` implies `-dev`.
        dev: flags.dev || flags.dev_tls || flags.dev_kes,
        dev_nodes: u32::try_from(dev_nodes).unwrap_or(0),
        dev_log_engine,
        dev_tls: flags.dev_tls,
        dev_root_token_id: text(&flags.dev_root_token_id, "DEV_ROOT_TOKEN_ID"),
        dev_listen_address: text(&flags.dev_listen_address, "DEV_LISTEN_ADDRESS"),
        dev_kes: flags.dev_kes,
        dev_kes_listen_address: flags.dev_kes_listen_address.clone(),
        dev_no_store_token: flags.dev_no_store_token,
        store_token,
        log_level: text(&flags.log_level, "LOG_LEVEL"),
        log_format: text(&flags.log_format, "LOG_FORMAT"),
    };
    if !(1..=MAX_DEV_NODES).contains(&dev_nodes) {
        return Err(Error::new(format!("-dev-nodes must be between 1 and {MAX_DEV_NODES}, not {dev_nodes}")));
    }
    if !args.dev && args.config.is_empty() {
        let program = invocation.program.command();
        return Err(Error::new(format!(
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
    use crate::cli::{self, Format, Program, RequestMode, Ui};

    fn parsed(environment: &Environment, args: &[&str]) -> Result<ServerArgs, String> {
        let mut err = Vec::new();
        let outcome = {
            let mut invocation = Invocation {
                ui: &mut Ui::new(std::io::empty(), std::io::sink(), &mut err),
                environment,
                program: Program::Keystead,
                http: Default::default(),
                args: args.iter().map(|arg| arg.to_string()).collect(),
                format: Format::Table,
                request_mode: RequestMode::Send,
            };
            let mut flags = ServerFlags::default();
            cli::parse(&COMMANDS[0], &mut invocation, Some(&mut flags))
                .and_then(|()| parse(&mut invocation, &flags))
                .map_err(|error| invocation.report(Err(error)))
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
