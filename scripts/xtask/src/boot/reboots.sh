# Part of boot.sh: enables each set of units as install.md says, and checks what runs after a reboot. One function
# for each boot.

# reboot_into FUNCTION: ends this boot. The next one runs the function.
reboot_into() { echo "$1" >$NEXT_BOOT; echo "boot again"; exit 0; }
# runs_as UNIT OTHER: checks that the node is ready under one set of units, and that nothing warns about the sets.
runs_as() {
  until_ok 30 is_ready
  until_ok 20 systemctl -q is-active "$1"
  ! systemctl -q is-active "$2" || fail "$2 runs too"
  ! { wkctl status; wksupervisor check --config /etc/wukongim/wukongim.yaml; } | grep 'systemctl disable' || fail "a warning about the sets"
}

first_boot() {
  step "reboot: wkctl start after the installation, then enable the service"
  dpkg -i /wk/in/wukongim.deb || fail "dpkg -i"
  exits 0 'started wukongim.service' wkctl start
  systemctl enable --now wukongim || fail "enable"
  in_history "$(printf 'message 7' | base64)" || fail "the purge has lost a message"
  send 8
  wkctl scale worker.user=+1 || fail "wkctl scale"
  reboot_into boot_with_service
}

boot_with_service() {
  step "reboot: the service is back, with its data and its number of workers"
  runs_as wukongim.service wukongim.target
  in_history "$(printf 'message 8' | base64)" || fail "the message is lost"
  exits 0 'worker.user@1' wkctl status -o name

  step "reboot: status and check warn if the next boot may start the other set"
  systemctl enable wukongim.target || fail "enable"
  exits 0 'are both enabled, so a boot may start either; run `systemctl disable wukongim.target`' wkctl status
  exits 0 'are both enabled' wksupervisor check --config /etc/wukongim/wukongim.yaml
  systemctl disable wukongim || fail "disable"
  exits 0 'the next boot starts wukongim.target' wkctl status

  step "reboot: change to the target"
  systemctl disable --now wukongim && systemctl enable --now wukongim.target || fail "change"
  runs_as wukongim.target wukongim.service
  exits 0 'worker.push has 2 workers' wkctl scale worker.push=+1
  send 9
  reboot_into boot_with_target
}

boot_with_target() {
  step "reboot: the target is back, with its data and its number of workers"
  runs_as wukongim.target wukongim.service
  in_history "$(printf 'message 9' | base64)" || fail "the message is lost"
  systemctl -q is-active wk-worker-push@1 || fail "the added worker does not run"
  systemctl enable wukongim || fail "enable"
  exits 0 'are both enabled, so a boot may start either; run `systemctl disable wukongim`' wkctl status

  step "reboot: change back to the service"
  systemctl disable --now wukongim.target && systemctl enable --now wukongim || fail "change"
  runs_as wukongim.service wukongim.target
  send 10
  echo "boot test passed"
  exit 0
}
