# The Python environments of .ci/run, in the directory $scratch.

oldest=3.11
newest=3.14
shipped=3.13 # As in deploy/Dockerfile. The slow tests run older releases, which crash on 3.14.

python_of() { echo "$scratch/python$1/bin/python"; }

# Each Python has its own source tree, and so its own .venv. These prefixes run a command in one.
on_oldest=(env -C "$scratch/oldest" "PYTHON=$(python_of $oldest)")
# An ordinary user with unusual settings, none of which may affect the tests.
on_newest=(
    setpriv --reuid nobody --regid nogroup --clear-groups
    env -C "$scratch/home/my project" "PYTHON=$(python_of $newest)"
    "HOME=$scratch/home" USER=nobody LOGNAME=nobody PATH=/usr/bin:/bin
    COLUMNS=70 LC_ALL=C TZ=Pacific/Chatham
)

# copy_source DIRECTORY: copy the project without its history, as a download would.
copy_source() {
    mkdir -p "$1"
    git ls-files -z --cached --others --exclude-standard |
        tar --create --null --ignore-failed-read --files-from - | tar --extract -C "$1"
}

# assert_python VERSION COMMAND...
assert_python() {
    local found
    found="$("${@:2}" --version)"
    echo "== $found"
    if [[ "$found" != "Python $1."* ]]; then
        echo ".ci/run: expected Python $1" >&2
        exit 1
    fi
}

start_oldest_install() {
    install_python $oldest
    copy_source "$scratch/oldest"
    start oldest-install "${on_oldest[@]}" ./scripts/install test
}
finish_oldest_install() {
    finish oldest-install
    assert_python $oldest "${on_oldest[@]}" .venv/bin/python
}

start_newest_install() {
    install_python $newest
    copy_source "$scratch/home/my project"
    chown -R nobody:nogroup "$scratch/home"
    start newest-install "${on_newest[@]}" ./scripts/install test
}
finish_newest_install() {
    finish newest-install
    assert_python $newest "${on_newest[@]}" .venv/bin/python
}
