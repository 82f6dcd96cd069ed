# Completion of wkctl for fish. The candidates come from `wkctl complete`, which asks the supervisor if one is running.
function __wkctl_complete
    set -l lines (wkctl complete -- (commandline --current-process --cut-at-cursor | string collect) 2>/dev/null)
    if test "$lines[1]" = :directories
        __fish_complete_directories (commandline --current-token)
        return
    else if test "$lines[1]" = :files
        __fish_complete_path (commandline --current-token)
        return
    end
    printf '%s\n' $lines
end
complete --command wkctl --no-files --keep-order --arguments '(__wkctl_complete)'
