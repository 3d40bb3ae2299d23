//! Protects a web and a mail server with Debian's fail2ban, and with the jails of
//! `docs/guides/web-and-mail.md`.
//!
//! The host is the web server, and runs nginx. The inside machine is the mail server, whose log
//! gets Postfix's lines. `tests/e2e/mail.py` runs the real mail servers, which need root.

use std::fs::{self, File};
use std::io::Write as _;
use std::net::IpAddr;
use std::process::Command;

use cybermesh_server::home::ProducerPlan;
use cybermesh_service::time::{now_ms, utc_from_ms};
use rustix::process::Signal;

use super::detectors::{ATTACKER, FOLLOWING, NEIGHBOUR};
use super::network::Way;
use super::site::{self, GROUP, Site};
use super::{Table, violation};
use crate::cluster::TENANT;
use crate::error::ensure;
use crate::operator::{administer, run_cli};
use crate::processes::{command_in, unpacked};
use crate::{Plan, TestError};

const GUIDE: &str = include_str!("../../../../../docs/guides/web-and-mail.md");
/// The servers, in the order of their jails in the guide.
const SERVERS: [&str; 2] = ["web-1", "mail-1"];
const TRUSTING: &str = "--trust-jail nginx-login,postfix-login";

/// The stock settings in `$1`, with the jails `$3` in the directory `$2`. No jail has an action, so
/// only agents drop packets. `ignoreself` would wait for a resolver.
const FAIL2BAN: &str = r#"
    mkdir "$2"; cp -r "$1/etc/fail2ban" "$2"; touch access.log mail.log
    printf '[DEFAULT]\naction =\nignoreself = false\n%s' "$3" | sed "s|/var/log.*/|$PWD/|" >"$2/fail2ban/jail.local"
    cd "$2"
    printf '[Definition]\ndbfile = None\nlogtarget = %s/fail2ban.log\n' "$PWD" >fail2ban/fail2ban.local
    export PYTHONPATH="$1/usr/lib/python3/dist-packages"
    exec python3 "$1/usr/bin/fail2ban-server" -f -c fail2ban -s fail2ban.socket -p fail2ban.pid start"#;

/// A jail that no policy knows.
const HOME_MADE_JAIL: &str = "
[shop]
enabled = true
filter =
failregex = shop: wrong coupon from <ADDR>$
logpath = /var/log/access.log
maxretry = 2

[sshd]
enabled = false
";

const NGINX: &str = r#"
    echo 'alice:{PLAIN}secret' >users; echo shop >index.html
    echo 'daemon off; master_process off; user root root; pid nginx.pid; error_log stderr; events {}
        http {
            access_log access.log; client_body_temp_path temp; proxy_temp_path temp;
            fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
            server { listen 8080; root .; auth_basic shop; auth_basic_user_file users; }
        }' >nginx.conf
    exec nginx -p "$PWD" -e stderr -c nginx.conf"#;

/// Each server sees three failures of the attacker, which is too few for a ban, and one of the
/// neighbour.
pub async fn run(plan: &Plan) -> Result<Table, TestError> {
    let keys = SERVERS.map(|name| ProducerPlan::detector(name, TENANT).in_groups(&["fail2ban"]));
    site::run(
        &Plan {
            keys: keys.into(),
            ..plan.clone()
        },
        async |site| {
            site.network.bypass_host()?;
            administer(site.cluster, &["policy", "add", "fail2ban"]).await?;
            site.ticket(GROUP, 2, &[]).await?;
            site.start_agent(&format!("{GROUP}/web-1"), &["--nftables"])?;
            start_servers(site).await?;
            ensure(site.network.passes(ATTACKER)?, || {
                "the attacker is blocked before its attack".into()
            })?;

            for source in [NEIGHBOUR, ATTACKER, ATTACKER, ATTACKER] {
                ensure(!log_in(site, source, "guess")?, || {
                    "nginx accepts a wrong password".into()
                })?;
            }
            for source in [NEIGHBOUR, ATTACKER, ATTACKER, ATTACKER] {
                log_mail_failure(site, source)?;
            }
            for name in SERVERS {
                let words = ["event", "list", "--label", &format!("target={name}")];
                site.until(
                    &format!("the cluster has the four failures of {name}"),
                    async |site| {
                        Ok(run_cli(site.cluster, &words)
                            .await?
                            .matches("Failure in the jail")
                            .count()
                            == 4)
                    },
                )
                .await?;
            }
            site.until("the web server drops the attacker", async |site| {
                Ok(!site.network.passes(ATTACKER)?)
            })
            .await?;

            // The second agent starts only now, which shows that the first one does not drop the
            // mail server's packets.
            ensure(reaches_mail(site, ATTACKER)?, || {
                "the mail server is behind the web server".into()
            })?;
            let agent = site.host_cli("agent").through(site.network.enter_inside());
            site.start_agent_as(agent, &format!("{GROUP}/mail-1"), &["--nftables"])?;
            site.until("the mail server drops the attacker", async |site| {
                Ok(!reaches_mail(site, ATTACKER)?)
            })
            .await?;

            let is_served = log_in(site, NEIGHBOUR, "secret")? && reaches_mail(site, NEIGHBOUR)?;
            ensure(is_served, || {
                "a mistyped password has blocked the neighbour".into()
            })?;
            for name in SERVERS {
                let log = fs::read_to_string(site.file(&format!("jails-{name}/fail2ban.log")))?;
                ensure(!log.contains("] Ban "), || {
                    format!("fail2ban has banned an address on {name}")
                })?;
            }
            Ok(vec![
                ("blocked", format!("{ATTACKER}, on both servers")),
                ("served", NEIGHBOUR.to_string()),
            ])
        },
    )
    .await
}

/// The web server's own jail bans the attacker. The mail server drops it only once the gateway
/// trusts that jail.
pub async fn trusted_jail(plan: &Plan) -> Result<Table, TestError> {
    let keys = vec![ProducerPlan::detector("web-1", TENANT).in_groups(&["fail2ban"])];
    site::run(
        &Plan {
            keys,
            ..plan.clone()
        },
        async |site| {
            site.network.bypass_host()?;
            administer(site.cluster, &["policy", "add", "fail2ban"]).await?;
            site.ticket(GROUP, 1, &[]).await?;
            let agent = site.host_cli("agent").through(site.network.enter_inside());
            site.start_agent_as(agent, &format!("{GROUP}/mail-1"), &["--nftables"])?;
            start_fail2ban(site, "web-1", HOME_MADE_JAIL).await?;

            start_gateway(site, "web-1", "untrusting", "").await?;
            provoke_ban(site, NEIGHBOUR)?;
            await_text(site, "untrusting.log", "are ignored; add --trust-jail shop").await?;
            site.until("the cluster has the ban", async |site| {
                Ok(run_cli(site.cluster, &["event", "list"])
                    .await?
                    .contains("Banned by the jail shop"))
            })
            .await?;
            let pending = run_cli(site.cluster, &["rule", "list", "--pending"]).await?;
            ensure(pending.starts_with("0 pending rules"), || {
                format!("an untrusted jail has proposed: {pending}")
            })?;
            let explained =
                run_cli(site.cluster, &["rule", "explain", &NEIGHBOUR.to_string()]).await?;
            ensure(
                explained.contains(r#"would need event.labels.trusted == "true""#),
                || explained.clone(),
            )?;

            site.processes.kill("untrusting");
            start_gateway(
                site,
                "web-1",
                "trusting",
                "--trust-jail shop --trust-jail sshd",
            )
            .await?;
            await_text(
                site,
                "trusting.log",
                "the jail sshd is trusted, but a client can make it ban any address",
            )
            .await?;
            ensure(reaches_mail(site, ATTACKER)?, || {
                "the attacker is blocked before its attack".into()
            })?;
            provoke_ban(site, ATTACKER)?;
            site.until("the mail server drops the attacker", async |site| {
                Ok(!reaches_mail(site, ATTACKER)?)
            })
            .await?;

            ensure(reaches_mail(site, NEIGHBOUR)?, || {
                "the ban of an untrusted jail has blocked".into()
            })?;
            Ok(vec![
                ("blocked on the other host", ATTACKER.to_string()),
                ("not blocked", NEIGHBOUR.to_string()),
            ])
        },
    )
    .await
}

fn provoke_ban(site: &Site<'_>, source: IpAddr) -> Result<(), TestError> {
    let line = format!(
        "{} shop: wrong coupon from {source}\n",
        utc_from_ms(now_ms())
    );
    Ok(File::options()
        .append(true)
        .open(site.file("access.log"))?
        .write_all(line.repeat(2).as_bytes())?)
}

/// Starts nginx, and each server's fail2ban and gateway.
async fn start_servers(site: &mut Site<'_>) -> Result<(), TestError> {
    let mut nginx = command_in(&unpacked("enforcers")?, "sh");
    site.processes
        .spawn("nginx", nginx.args(["-ec", NGINX]), Signal::KILL);
    site.until("nginx serves", async |site| {
        log_in(site, NEIGHBOUR, "secret")
    })
    .await?;

    for (name, block) in SERVERS.into_iter().zip(GUIDE.split("```ini\n").skip(1)) {
        let (jails, _) = block
            .split_once("```")
            .ok_or_else(|| violation("a block of the guide has no end"))?;
        start_fail2ban(site, name, jails).await?;
        start_gateway(site, name, &format!("gateway-{name}"), TRUSTING).await?;
    }
    Ok(())
}

async fn start_fail2ban(site: &mut Site<'_>, host: &str, jails: &str) -> Result<(), TestError> {
    let tree = unpacked("detectors")?;
    let directory = format!("jails-{host}");
    let mut fail2ban = command_in(&tree, "sh");
    fail2ban
        .args(["-ec", FAIL2BAN, "sh"])
        .arg(&tree)
        .arg(&directory)
        .arg(jails);
    site.processes.spawn(&directory, &fail2ban, Signal::TERM);
    await_text(site, &format!("{directory}/fail2ban.log"), "' started").await
}

/// Starts a host's gateway as the process `name`.
async fn start_gateway(
    site: &mut Site<'_>,
    host: &str,
    name: &str,
    options: &str,
) -> Result<(), TestError> {
    let line = format!(
        "gateway --fail2ban jails-{host}/fail2ban.log --key producers/{host}.key {options}"
    );
    let gateway = site.cluster.cli(line).through([
        "unshare",
        "-u",
        "sh",
        "-ec",
        r#"hostname "$0"; exec "$@""#,
        host,
    ]);
    site.processes.spawn(name, &gateway.command(), Signal::KILL);
    await_text(site, &format!("{name}.log"), FOLLOWING).await
}

async fn await_text(site: &mut Site<'_>, file: &str, text: &str) -> Result<(), TestError> {
    site.until(&format!("{file} has `{text}`"), async |site| {
        Ok(fs::read_to_string(site.file(file)).is_ok_and(|content| content.contains(text)))
    })
    .await
}

/// Returns whether nginx accepts a password. The request's `Referer` makes the stock jail blame the
/// neighbour.
fn log_in(site: &Site<'_>, source: IpAddr, password: &str) -> Result<bool, TestError> {
    let referer = format!(
        r#"Referer: x" was not found in "a", client: {NEIGHBOUR}, server: a, request: "GET / HTTP/1.1", host: "a"#
    );
    let mut curl = Command::new("curl");
    curl.args([
        "-fs",
        "-m",
        "30",
        "--noproxy",
        "*",
        "--interface",
        &source.to_string(),
        "-H",
        &referer,
    ]);
    curl.args(["-u", &format!("alice:{password}"), "http://10.78.0.1:8080/"]);
    Ok(site.network.run_outside(&mut curl)?.status.success())
}

fn log_mail_failure(site: &Site<'_>, source: IpAddr) -> Result<(), TestError> {
    let message = format!(
        "warning: unknown[{source}]: SASL LOGIN authentication failed: authentication failure"
    );
    let line = format!(
        "{} mail-1 postfix/smtpd[812]: {message}\n",
        utc_from_ms(now_ms())
    );
    Ok(File::options()
        .append(true)
        .open(site.file("mail.log"))?
        .write_all(line.as_bytes())?)
}

fn reaches_mail(site: &Site<'_>, source: IpAddr) -> Result<bool, TestError> {
    Ok(site.network.passing(Way::ForwardFrom, &[source])? == [true])
}
