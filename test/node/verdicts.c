/*
 * verdicts.c - The table in log_judge(), row by row.
 *
 * That function is pure, so we compile it together with a main() of our own.
 * storage.c and journal.c test how a start gets its findings, and acts on them.
 */
#include "../support/harness.h"

/* Build a program that prints the verdicts for the three roles. Its arguments
 * are the names of findings. */
static void judge_build(void) {
    static const char program[] =
        "#define main server_main\n"
        "#include \"estoraje.c\"\n"
        "#undef main\n"
        "#define FINDING(name) \\\n"
        "    .name = word_index(#name, (void *)argv, argc) >= 0\n"
        "#define NAMED(verdict) [verdict] = #verdict\n"
        "int main(int argc, char **argv) {\n"
        "    const char *names[] = {NAMED(KEEP), NAMED(SALVAGE),\n"
        "        NAMED(REPLACE), NAMED(DISCARD), NAMED(REFUSE)};\n"
        "    struct findings log = {FINDING(is_missing), FINDING(is_short),\n"
        "        FINDING(lacks_commits), FINDING(is_corrupt),\n"
        "        FINDING(is_torn)};\n"
        "    printf(\"%s %s %s\", names[log_judge(log, MEMBER)],\n"
        "        names[log_judge(log, LONER)],\n"
        "        names[log_judge(log, SALVAGER)]);\n"
        "}\n";

    file_write("judge.c", program, strlen(program));
    MUST("${CC:-cc} -std=c23 -pthread -I '%s' -o judge judge.c '%s/ring.c'",
         checkout, checkout);
}

TEST_CASE(each_finding_gets_its_verdict_in_each_role) {
    const struct {
        const char *findings, *verdicts; /* As a MEMBER, LONER and SALVAGER. */
    } rows[] = {{"", "KEEP KEEP KEEP"},
                {"is_torn", "KEEP KEEP KEEP"},
                {"is_missing", "REPLACE REFUSE REPLACE"},
                {"is_missing lacks_commits", "REPLACE REFUSE REPLACE"},
                {"is_corrupt", "DISCARD REFUSE SALVAGE"},
                {"is_corrupt is_torn", "DISCARD REFUSE SALVAGE"},
                {"is_corrupt is_short", "DISCARD REFUSE SALVAGE"},
                {"is_corrupt lacks_commits is_torn", "DISCARD REFUSE SALVAGE"},
                {"lacks_commits is_torn", "DISCARD REFUSE SALVAGE"},
                {"is_short", "DISCARD REFUSE KEEP"},
                {"is_short is_torn", "DISCARD REFUSE KEEP"},
                {"is_short lacks_commits", "DISCARD REFUSE KEEP"},
                {"lacks_commits", "REPLACE REFUSE KEEP"}};

    judge_build();
    for (size_t i = 0; i < COUNT(rows); i++) {
        char *verdicts = output("./judge %s", rows[i].findings);

        EXPECT(strcmp(verdicts, rows[i].verdicts) == 0, "\"%s\" gets %s",
               rows[i].findings, verdicts);
    }
}
