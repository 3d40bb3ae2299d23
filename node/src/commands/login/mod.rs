//! `cybermesh login`: logs in at the issuer that the client's directory names. The command asks no
//! node.

use cybermesh_service::logs::shortened;
use cybermesh_service::{Exit, Failure};

use crate::shared::nodes::{NodeArgs, login_of};
use crate::terminal::Answer;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Port on 127.0.0.1 for the browser redirect; 0 picks a free one.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// Delete the stored login and revoke it with the issuer.
    #[arg(long, conflicts_with = "port")]
    forget: bool,
}

pub(crate) fn run(arguments: &Arguments) -> Result<Answer, Failure> {
    let (directory, known) = NodeArgs::default().endpoints()?;
    let Some((Some(settings), chain)) = known.map(|known| (known.login, known.genesis)) else {
        let remedy =
            r#"add "login": {"issuer": URL, "client": ID} to endpoints.json in CYBERMESH_HOME"#;
        return Err(Failure::usage("no issuer is configured", remedy));
    };
    let login = login_of(settings, chain, &directory)?;
    let remedy = "check the issuer, and `login` in endpoints.json";
    let failed = |cause| Failure::new(Exit::Access, shortened(&cause)).with_remedy(remedy);
    if arguments.forget {
        return login
            .forget()
            .map(|()| Answer::new("logged out"))
            .map_err(failed);
    }

    // A clicked address appears in the browser's command line, where another user could read it and
    // finish the login.
    let show =
        |url: &str| eprintln!("Paste this address into your browser; do not click it:\n\n{url}\n");
    let claims = login.log_in(arguments.port, show).map_err(failed)?;
    Ok(
        Answer::new("logged in; to act, you also need a registered key")
            .optional("user", claims["preferred_username"].as_str())
            .optional("subject", claims["sub"].as_str()),
    )
}
