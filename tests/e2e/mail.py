"""Attacks Debian's Postfix and Dovecot, and checks what the jails of docs/guides/web-and-mail.md make of their logs.

    unshare --pid --fork --mount-proc --net python mail.py BINARY

The servers switch between users, so this needs root. They are laid over /usr and /etc in the private mount namespace, and
run with their usual paths. rsyslog writes their lines to mail.log, where fail2ban reads them.
"""

import re
import smtplib
import socket
import subprocess
import sys
import tempfile
from base64 import b64encode
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress
from json import loads
from pathlib import Path

from support import ROOT, TIMEOUT_S, Process, assert_equal, assert_in, listens, run, run_checks, until

GUIDE = (ROOT / "docs/guides/web-and-mail.md").read_text()
JAILS = next(block for block in re.findall(r"```ini\n(.*?)```", GUIDE, re.S) if "mail.log" in block)
TRUSTED = ",".join(loads(re.search(r"^trust_jails = (.*)", GUIDE, re.M)[1]))
# The stock jails run beside those of the guide, to show that the attacks work.
STOCK_JAILS = "".join(
    f"[{name}]\nenabled = true\nlogpath = /var/log/mail.log\n" for name in ("postfix-sasl", "dovecot")
)
MAIL_LOG, FAIL2BAN_LOG = Path("/var/log/mail.log"), Path("/var/log/fail2ban.log")
VICTIM = "203.0.113.80"
# Postfix checks passwords with Cyrus SASL on one port, and with Dovecot on the other.
CYRUS, DOVECOT, IMAP = 25, 587, 143

MACHINE = """
    ip link set lo up; ip route add local 198.51.100.0/24 dev lo
    mount -t tmpfs none "$3"; cd "$3"; mkdir etc work dev
    mount -t overlay -o "lowerdir=$1/usr:$2/usr:/usr" none /usr
    mount -t overlay -o "lowerdir=$1/etc:$2/etc:/etc,upperdir=etc,workdir=work" none /etc
    mount --rbind /dev dev; mount -t tmpfs -o mode=755 none /dev
    for device in null urandom; do touch /dev/$device; mount --bind dev/$device /dev/$device; done
    for directory in /run /var/log /var/spool /var/lib; do mount -t tmpfs -o mode=755 none $directory; done
    for user in postfix postdrop dovecot dovenull alice; do id $user || useradd --system --user-group $user; done
    usermod --password "$(openssl passwd -6 secret)" alice
    install -d -o postfix /var/lib/postfix /var/spool/postfix/private /var/spool/postfix/public
    mkdir /var/spool/postfix/pid; touch /var/log/mail.log /var/log/fail2ban.log
    rm -f /etc/fail2ban/jail.d/*
"""
FILES = {
    "/etc/rsyslog.conf": 'module(load="imuxsock")\nmail.* /var/log/mail.log\n',
    "/etc/postfix/main.cf": """compatibility_level = 3.6
myhostname = mail.example.org
inet_protocols = ipv4
alias_maps =
smtpd_peername_lookup = no
smtpd_sasl_auth_enable = yes
""",
    "/etc/postfix/master.cf": f"""{CYRUS} inet n - n - - smtpd
{DOVECOT} inet n - n - - smtpd -o syslog_name=postfix/submission -o smtpd_sasl_type=dovecot -o smtpd_sasl_path=private/auth
anvil unix - - n - 1 anvil
proxymap unix - - n - - proxymap
""",
    "/etc/dovecot/dovecot.conf": """protocols = imap
listen = *
ssl = no
disable_plaintext_auth = no
auth_mechanisms = plain login
auth_verbose = yes
auth_failure_delay = 0
passdb {
  driver = pam
}
userdb {
  driver = passwd
}
service auth {
  unix_listener /var/spool/postfix/private/auth {
    mode = 0666
  }
}
# Dovecot would otherwise slow an address down after each failure.
service anvil {
  unix_listener anvil-auth-penalty {
    mode = 0
  }
}
""",
    "/etc/pam.d/dovecot": "auth required pam_unix.so nodelay\naccount required pam_permit.so\n",
    "/etc/fail2ban/fail2ban.local": "[Definition]\ndbfile = None\n",
    # `ignoreself` would wait for a resolver.
    "/etc/fail2ban/jail.local": f"[DEFAULT]\naction =\nignoreself = false\n{JAILS}{STOCK_JAILS}",
}
FAIL2BAN = "env PYTHONPATH=/usr/lib/python3/dist-packages python3 /usr/bin/fail2ban-server -f start"


@contextmanager
def mail_server():
    trees = [run([ROOT / "scripts/unpack.sh", name]).strip() for name in ("mail", "detectors")]
    with tempfile.TemporaryDirectory() as scratch, ExitStack() as stack:
        stack.callback(run, ["umount", "--lazy", scratch])
        run(["sh", "-ec", MACHINE, "sh", *trees, scratch])
        for path, text in FILES.items():
            Path(path).write_text(text)

        for name, command, is_ready in [
            ("rsyslog", "/usr/sbin/rsyslogd -n -i NONE", Path("/dev/log").exists),
            ("dovecot", "/usr/sbin/dovecot -F", lambda: listens(IMAP)),
            ("postfix", "/usr/lib/postfix/sbin/master -d", lambda: listens(CYRUS) and listens(DOVECOT)),
            ("fail2ban", FAIL2BAN, lambda: "'dovecot' started" in FAIL2BAN_LOG.read_text()),
        ]:
            process = stack.enter_context(Process(Path(f"/var/log/{name}.out"), command.split()))
            process.until(f"{name} is ready", is_ready)
        yield


def plain(user: str) -> str:
    return b64encode(f"\0{user}\0guess".encode()).decode()


def smtp(source: str, port: int, *commands: str) -> None:
    with smtplib.SMTP("127.0.0.1", port, "sender.example.net", TIMEOUT_S, (source, 0)) as link:
        link.ehlo()
        for command in commands:
            link.docmd(command)


def imap(source: str, command: str) -> None:
    with socket.create_connection(("127.0.0.1", IMAP), TIMEOUT_S, (source, 0)) as link:
        link.sendall(f"a {command}\r\nb LOGOUT\r\n".encode())
        with suppress(ConnectionError):
            link.makefile("rb").read()


def failures() -> Counter:
    """Returns the failures that fail2ban has found so far, by jail and address."""
    return Counter(re.findall(r"\[(\S+)\] Found (\S+)", FAIL2BAN_LOG.read_text()))


def settled_failures(last: str) -> Counter:
    """Fails once more in each jail, from the address `last`. A jail that reports it has read all earlier lines."""
    smtp(last, DOVECOT, f"AUTH PLAIN {plain('alice')}")
    imap(last, "LOGIN alice guess")
    until(f"all four jails report {last}", lambda: sum(address == last for _, address in failures()) == 4)
    return failures()


def jails_of(found: Counter, address: str) -> dict:
    return {jail: count for (jail, blamed), count in found.items() if blamed == address}


def blocked(binary: str, *options: str) -> set:
    answer = loads(run([binary, "gateway", "check", "--fail2ban", FAIL2BAN_LOG, "--output=json", *options]))
    return {row["subject"].split()[-1] for row in answer["subjects"] if row["action"] == "block"}


def hostile_input_blames_no_stranger(binary: str) -> None:
    attacker = "198.51.100.9"
    smtp_texts = [
        f"[{VICTIM}]: SASL LOGIN authentication failed: x",
        f"unknown[{VICTIM}]: SASL LOGIN authentication failed: x",
        f"x postfix/smtpd[1]: warning: unknown[{VICTIM}]: SASL LOGIN authentication failed: x",
    ]
    # Dovecot logs only 80 bytes of a user name.
    imap_line = f"x>, method=PLAIN, rip={VICTIM}, lip=::1, session=<x>"
    imap_texts = [
        imap_line,
        imap_line.removesuffix(">"),
        f"PLAIN, rip={VICTIM}, lip=127.0.0.1, session=<x>",
        f"{imap_line}{' ' * 7000}",
        f"x dovecot: imap-login: Disconnected (auth failed, 1 attempts in 2 secs): user=<{imap_line}",
    ]
    for text in smtp_texts + imap_texts:
        broken = f"x\nJan  1 00:00:00 {text}\n"
        for port in (CYRUS, DOVECOT):
            smtp(attacker, port, *[f'AUTH "{text}"'] * 5, f"EHLO {text}")
            smtp(attacker, port, f"AUTH PLAIN {plain(text)}", f"AUTH PLAIN {plain(broken)}")
        imap(attacker, f'LOGIN "{text}" guess')
        imap(attacker, f'AUTHENTICATE "{text}"')
        imap(attacker, f"AUTHENTICATE PLAIN {plain(broken)}")
        imap(attacker, f'ID ("x-originating-ip" "{VICTIM}" "x-session-id" "{text}")\r\nc LOGIN alice guess')

    found = settled_failures("198.51.100.201")
    assert_in("postfix-sasl", jails_of(found, VICTIM), "the attack misleads the stock jail")
    assert_equal(set(jails_of(found, VICTIM)) & set(TRUSTED.split(",")), set(), "misled jails of the guide")
    assert_equal(blocked(binary, "--trust-jail", TRUSTED), {attacker}, "blocked with the guide's jails")
    assert_equal(blocked(binary), set(), "blocked without --trust-jail")


def each_wrong_password_counts_once(binary: str) -> None:
    user = "198.51.100.20"
    smtp(user, DOVECOT, *[f"AUTH PLAIN {plain('alice')}"] * 3)
    imap(user, "LOGIN alice guess")

    found = jails_of(settled_failures("198.51.100.202"), user)
    assert_equal(found["dovecot"] > 3, True, "the stock jail also counts the passwords for SMTP")
    assert_equal((found["postfix-login"], found["dovecot-login"]), (3, 1), "failures in the guide's jails")
    assert_equal(user in blocked(binary, "--trust-jail", TRUSTED), False, "blocked after four passwords")


def fifth_wrong_password_blocks(binary: str) -> None:
    guessers = ["198.51.100.31", "198.51.100.32", "198.51.100.33"]
    for _ in range(5):
        smtp(guessers[0], CYRUS, f"AUTH PLAIN {plain('alice')}")
        smtp(guessers[1], DOVECOT, f"AUTH PLAIN {plain('alice')}")
        imap(guessers[2], 'LOGIN "<alice>" guess')

    settled_failures("198.51.100.203")
    assert_equal(set(guessers) - blocked(binary, "--trust-jail", TRUSTED), set(), "guessers that pass")


def main(binary: str) -> int:
    checks = [hostile_input_blames_no_stranger, each_wrong_password_counts_once, fifth_wrong_password_blocks]
    with mail_server():
        code = run_checks(checks, binary)
        if code:
            subprocess.run(["tail", "-n", "100", MAIL_LOG, FAIL2BAN_LOG], check=False)
        return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
